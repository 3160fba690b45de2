"""Loads the native parts, when the first group is made: importing serry starts no thread and may be followed by a fork."""

from __future__ import annotations

import functools
import importlib.util
import sys
from importlib.machinery import ExtensionFileLoader
from pathlib import Path
from typing import Any

from . import _build


@functools.cache
def load() -> Any:
    """Returns the adapter between torch and libserry.so.0, the module that ``_torch.pyi`` describes."""
    from . import _callbacks, _exit, _losses, _shrink, errors  # these need torch

    name = f"{__package__}.{_build.MODULE}"
    path = str(_build.adapter())
    spec = importlib.util.spec_from_file_location(name, path, loader=ExtensionFileLoader(name, path))
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.start(str(Path(__file__).with_name("libserry.so.0")), errors.error_of)
    module.Backend.shrink = _shrink.shrink
    sys.modules[name] = module
    _callbacks.install(module)
    _exit.install(module)
    _losses.install(module)
    return module
