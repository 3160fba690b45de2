"""A plugin for SGLang. Streams survive their instance behind serry proxy, and elastic expert parallelism becomes safe."""

from __future__ import annotations

import importlib
import logging
import pathlib
from collections.abc import Sequence

from _serry_plugin import features

from ._elastic import refusal

TESTED = "1.0.1"

FEATURES = ("_loaded", "_resume", "_store", "_elastic", "_weights")
"""Subpackages, whose modules hooks list their features. The wrappers of a later one are outside those of an earlier one."""


def _features() -> dict[str, Sequence[features.Feature]]:
    return {f"{__name__}.{name}": importlib.import_module(f"{__name__}.{name}.hooks").FEATURES for name in FEATURES}


def register() -> None:
    """Turns on each feature whose private parts of SGLang are as expected. SGLang calls this in each of its processes."""
    import sglang

    root = pathlib.Path(sglang.__file__).parent / "srt"
    misfit = f"serry-sglang does not fit SGLang {sglang.__version__} (install {TESTED})"
    features.enable(root, _features(), logging.getLogger(__name__), misfit)
    refusal.guard()
