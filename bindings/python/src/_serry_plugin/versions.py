"""Says where an engine's weights came from.

An engine's weight version is a label that the caller of an update may set or forget, and that two jobs may both use. A version here is
that label, followed by the job and the contents of the weights if they have been updated.
"""

from __future__ import annotations

import functools
import uuid
from dataclasses import dataclass

from .identity import digest

MIXED = "the decoder has another version of the weights than its prefiller"
"""The proxy recognizes this reason for an abort, and lets the request wait."""

_SEPARATOR = "\x1f"
_CHECKPOINT = "default"  # the label of both engines before any update


@dataclass
class Weights:
    """What an engine knows of its weights."""

    label: str = _CHECKPOINT
    job: str = ""
    """Of serry.weights."""
    contents: str = ""
    """Stands for a version of that job. After an update by other means it is random, until the weights get a new label."""

    @property
    def version(self) -> str:
        return _SEPARATOR.join([self.label, self.job, self.contents]) if self.contents else self.label

    @property
    def update(self) -> str:
        """Is equal on instances of one checkpoint that have the same weights now. It is "" for the checkpoint itself."""
        return self.contents or ("" if self.label == _CHECKPOINT else self.label)

    def overwrite(self) -> None:
        self.job, self.contents = "", uuid.uuid4().hex

    def relabel(self, label: str) -> None:
        if not self.job and label not in (self.label, _CHECKPOINT):
            self.contents = ""
        self.label = label


def same_lineage(version_a: str | None, version_b: str | None) -> bool:
    """Says whether one version may continue a stream of the other: they are equal, or of one serry.weights job."""
    return version_a == version_b or bool(job(version_a)) and job(version_a) == job(version_b)


def job(version: str | None) -> str:
    """Returns the serry.weights job of a version, or ""."""
    return (version or "").partition(_SEPARATOR)[2].partition(_SEPARATOR)[0]


def label(version: str) -> str:
    """Returns the version as the engine's users know it."""
    return version.partition(_SEPARATOR)[0]


@functools.lru_cache(maxsize=4)
def name(version: str) -> str:
    """Returns a digest in which a prefiller and its decoder must agree, or "" after an update that has no name."""
    if job(version):
        return digest(version.rpartition(_SEPARATOR)[2])
    return "" if _SEPARATOR in version else digest(version)
