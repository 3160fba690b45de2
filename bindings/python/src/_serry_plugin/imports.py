"""Patches an engine's modules when they are imported. Importing them all would load the API server into workers, and the reverse."""

from __future__ import annotations

import importlib
import importlib.abc
import importlib.machinery
import sys
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any


def patch_on_import(package: str, patches: Mapping[str, str]) -> None:
    """Calls functions of a package with each of some modules, now if it is loaded, and otherwise when it has been imported.

    patches has, for a module's name, words of the form file.function. They are called in that order.
    """
    patcher = _Patcher(package, patches)
    loaded = [name for name in patches if name in sys.modules]
    sys.meta_path.insert(0, patcher)
    for name in loaded:
        patcher.patch(sys.modules[name])


class _Patcher(importlib.abc.MetaPathFinder):
    """Leaves the search to the finders after it, which may patch the same modules."""

    def __init__(self, package: str, patches: Mapping[str, str]) -> None:
        self._package, self._patches = package, patches

    def patch(self, module: ModuleType) -> None:
        for patch in self._patches[module.__name__].split():
            file, function = patch.split(".")
            getattr(importlib.import_module(f"{self._package}.{file}"), function)(module)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> importlib.machinery.ModuleSpec | None:
        if name not in self._patches:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next((found for finder in later if (found := finder.find_spec(name, path, target))), None)
        if spec is not None and spec.loader is not None:
            loader: Any = spec.loader
            run = loader.exec_module

            def run_and_patch(module: ModuleType) -> None:
                run(module)
                if module.__name__ == name:  # a loader may serve several modules
                    self.patch(module)

            loader.exec_module = run_and_patch
        return spec
