"""A vLLM plugin that lets serry proxy resume a stream on another instance, as vLLM resumes a preempted request.

The API server reports each chunk of tokens that it gives to a route. After a failure, the proxy sends the same request to another
instance, with those chunks. There they pass through the detokenizer and the route again, which rebuilds the state of the parsers,
while the engine prefills them as the request's output. Nothing here depends on expert parallelism or on the device.
"""

from __future__ import annotations

import importlib
import importlib.abc
import importlib.machinery
import logging
import pathlib
import sys
from collections.abc import Sequence
from types import ModuleType

from . import hooks


def register() -> None:
    """Patches the modules of vLLM that this process uses. vLLM calls this in each of its processes."""
    import vllm

    if change := hooks.change(pathlib.Path(vllm.__file__).parent):
        logging.getLogger("vllm.serry").warning(
            "serry-vllm cannot resume streams in vLLM %s, because %s. Only plain text survives this instance, and a "
            "MooncakeStoreConnector needs a cache_prefix for each model; install vLLM %s",
            vllm.__version__,
            change,
            hooks.VERSIONS,
        )
        return
    sys.meta_path.insert(0, _Patcher())
    for name in hooks.PATCHES.keys() & sys.modules.keys():
        _patch(sys.modules[name])


def _patch(module: ModuleType) -> None:
    for patch in hooks.PATCHES[module.__name__].split():
        ours, function = patch.split(".")
        getattr(importlib.import_module(f"{__name__}.{ours}"), function)(module)


class _Patcher(importlib.abc.MetaPathFinder):
    """Patches a module once it is imported. Importing them all would load the API server into workers, and the reverse."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> importlib.machinery.ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name in hooks.PATCHES else None
        if spec is not None and spec.origin is not None:
            spec.loader = _PatchingLoader(name, spec.origin)
        return spec


class _PatchingLoader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _patch(module)
