"""Patches other projects' modules when they are imported. Importing them all would load an API server into workers."""

from __future__ import annotations

import importlib
import importlib.abc
import importlib.machinery
import sys
from collections.abc import Callable, Mapping, Sequence
from types import ModuleType
from typing import Any


def patch_on_import(package: str, patches: Mapping[str, str]) -> None:
    """Calls functions of a package with each of some modules, now if it is loaded, and otherwise when it has been imported.

    patches has, for a module's name, words of the form file.function. They are called in that order.
    """

    def patch(module: ModuleType) -> None:
        for word in patches[module.__name__].split():
            file, function = word.split(".")
            getattr(importlib.import_module(f"{package}.{file}"), function)(module)

    when_imported(dict.fromkeys(patches, patch))


def when_imported(patches: Mapping[str, Callable[[ModuleType], None]]) -> None:
    """Calls a function with each of some modules, now or when it has been imported."""
    loaded = [name for name in patches if name in sys.modules]
    sys.meta_path.insert(0, _Patcher(patches))
    for name in loaded:
        patches[name](sys.modules[name])


class _Patcher(importlib.abc.MetaPathFinder):
    """Leaves the search to the finders after it, which may patch the same modules."""

    def __init__(self, patches: Mapping[str, Callable[[ModuleType], None]]) -> None:
        self._patches = patches

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> importlib.machinery.ModuleSpec | None:
        if name not in self._patches:
            return None
        later = [finder for finder in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(finder, "find_spec")]
        spec = next((found for finder in later if (found := finder.find_spec(name, path, target))), None)
        if spec is not None and spec.loader is not None:
            loader: Any = spec.loader
            run = loader.exec_module

            def run_and_patch(module: ModuleType) -> None:
                run(module)
                if module.__name__ == name:  # a loader may serve several modules
                    self._patches[name](module)

            loader.exec_module = run_and_patch
        return spec
