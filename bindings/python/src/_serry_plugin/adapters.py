"""Identifies a LoRA adapter by its files, and not by its name or folder."""

from __future__ import annotations

import contextlib
import json
import logging
import pathlib
import uuid
from typing import NamedTuple

from . import checkpoint
from .identity import UNREADABLE, digest, local_path

_FILES = ("adapter_config.json", "adapter_model.*", "new_embeddings.*")


class _Adapter(NamedTuple):
    digest: str
    folder: pathlib.Path | None
    stamp: object


class Adapters:
    """The digests of one process's adapters, by name and path."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._known: dict[tuple[str, str], _Adapter] = {}

    def loaded(self, name: str, path: str) -> None:
        """Reads an adapter that has just been loaded. It may have replaced one of the same name and path."""
        self._known[name, path] = self._read(name, path)

    def current(self, name: str, path: str) -> str:
        """Returns the digest of an adapter. It looks at the times of the adapter's files."""
        if (name, path) not in self._known:
            self.loaded(name, path)
        known = self._known[name, path]
        with contextlib.suppress(OSError):  # files that are gone cannot be loaded again
            if checkpoint.stamp(_files(known.folder)) not in ([], known.stamp):
                found = self._read(name, path)
                if found.digest != known.digest:  # a worker reads the files again after it has evicted the adapter, so it may have either
                    self._logger.warning("the files of the adapter %s have changed, so load it again to move its streams", name)
                    found = found._replace(digest=digest(uuid.uuid4().hex))
                self._known[name, path] = found
        return self.last(name, path)

    def last(self, name: str, path: str) -> str:
        """Returns what current has returned last, or what was loaded since. It looks at no file."""
        return self._known[name, path].digest

    def _read(self, name: str, path: str) -> _Adapter:
        folder, stamp = None, None
        try:
            folder = local_path(path)
            files = _files(folder)
            stamp = checkpoint.stamp(files)
            content = [_config(file) if file.suffix == ".json" else checkpoint.whole_digest(file) for file in files]
        except UNREADABLE as error:
            self._logger.warning("cannot identify the adapter %s, so it shares no streams or KV blocks: %s", name, error)
            content = [uuid.uuid4().hex]
        return _Adapter(digest(content or path), folder, stamp)


def _files(folder: pathlib.Path | None) -> list[pathlib.Path]:
    return [file for pattern in _FILES for file in sorted(folder.glob(pattern))] if folder else []


def _config(file: pathlib.Path) -> object:
    """Leaves out where the base model was, and sorts the lists, which PEFT writes from sets."""
    settings = json.loads(file.read_bytes())
    kept = settings.keys() - {"base_model_name_or_path", "revision", "peft_version"}
    return {name: sorted(settings[name], key=str) if isinstance(settings[name], list) else settings[name] for name in kept}
