"""Turns on those features of a plugin whose hooks are as expected, and remembers the others for /health."""

from __future__ import annotations

import logging
import pathlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from . import source
from .imports import patch_on_import


class Feature(NamedTuple):
    name: str
    """As the log, the proxy's /instances and its metrics show it."""
    without: str
    """What happens while it is off."""
    patches: Mapping[str, str]
    """As patch_on_import takes them. Their wrappers are outside those of earlier features."""
    hooks: Sequence[source.Hook]
    needs: str = ""
    """The names of earlier features."""


OFF: dict[str, str] = {}
"""Why each of the features that are off in this process is."""


def unfit(root: pathlib.Path, features: Sequence[Feature]) -> dict[str, str]:
    """Returns the reason for each feature that does not fit the engine's source in a folder."""
    reasons: dict[str, str] = {}
    for feature, change in zip(features, source.changes(root, [feature.hooks for feature in features]), strict=True):
        if reason := change or next((reasons[name] for name in feature.needs.split() if name in reasons), ""):
            reasons[feature.name] = reason
    return reasons


def enable(root: pathlib.Path, packages: Mapping[str, Sequence[Feature]], logger: logging.Logger, misfit: str) -> None:
    """Applies the features of some packages. misfit begins the warning for each that stays off."""
    OFF.update(unfit(root, [feature for features in packages.values() for feature in features]))
    for package, features in packages.items():
        patches: dict[str, str] = {}
        for feature in features:
            if feature.name in OFF:
                logger.warning("%s: the feature %s is off, because %s. %s", misfit, feature.name, OFF[feature.name], feature.without)
            else:
                patches |= {module: f"{patches.get(module, '')} {names}" for module, names in feature.patches.items()}
        if patches:
            patch_on_import(package, patches)
