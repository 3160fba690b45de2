"""The one record of a scheduler's weights. Streams, pairs and the ranks of an elastic group are compared by it."""

from __future__ import annotations

import dataclasses
from typing import Literal

from _serry_plugin.versions import Weights


@dataclasses.dataclass(frozen=True)
class Origin:
    """Says how a rank can get the weights again."""

    kind: Literal["checkpoint", "disk", "serry", "memory"] = "checkpoint"
    """memory stands for SGLang's updates of which no copy is kept."""
    path: str = ""
    load_format: str = ""
    version: int = 0
    vote: int = 0
    peer: str = dataclasses.field(default="", compare=False)
    """The address of a receiver that has the version."""


@dataclasses.dataclass
class Loaded(Weights):
    """An update may have many calls. A label in any of them names the weights once all have succeeded."""

    origin: Origin = Origin()
    label_before: str | None = None
    """Is set while an update is open."""
    damaged: bool = False
    """A call of the open update has failed."""

    def overwrite(self) -> None:
        super().overwrite()
        self.origin = Origin("memory")

    def relabel(self, label: str) -> None:
        if self.label_before is None:
            super().relabel(label)
        else:
            self.label = label

    def begin(self) -> None:
        self.label_before, self.damaged = self.label, False
        self.overwrite()

    def end(self) -> None:
        label, before, self.label_before = self.label, self.label_before, None
        if before is not None and not self.damaged:
            self.label = before
            self.relabel(label)


WEIGHTS = Loaded()
