"""A plugin for SGLang. Streams survive their instance behind serry proxy, and elastic expert parallelism becomes safe."""

from __future__ import annotations

import importlib
import logging
import pathlib

from _serry_plugin import source
from _serry_plugin.imports import patch_on_import

TESTED = "1.0.1"

FEATURES = ("_resume", "_elastic", "_weights")
"""Subpackages. The module hooks of each has HOOKS to check, PATCHES to apply, and WITHOUT, which says what is lost if it stays off.

The wrappers of a later feature are outside those of an earlier one.
"""


def register() -> None:
    """Turns on each feature whose private parts of SGLang are as expected. SGLang calls this in each of its processes."""
    import sglang

    root = pathlib.Path(sglang.__file__).parent / "srt"
    modules = [importlib.import_module(f"{__name__}.{feature}.hooks") for feature in FEATURES]
    for feature, hooks, change in zip(FEATURES, modules, source.changes(root, [hooks.HOOKS for hooks in modules]), strict=True):
        if change:
            message = "serry-sglang does not fit SGLang %s, because %s. %s; install SGLang %s"
            logging.getLogger(__name__).warning(message, sglang.__version__, change, hooks.WITHOUT, TESTED)
        else:
            patch_on_import(f"{__name__}.{feature}", hooks.PATCHES)
