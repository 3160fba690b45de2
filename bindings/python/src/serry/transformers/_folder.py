"""Lets a function change a folder as it would by itself, but keeps the earlier files whole if it fails."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

_READ_BY_WRITERS = ("README.md",)  # PEFT updates the model card


@contextlib.contextmanager
def staged(folder: Path) -> Iterator[Path]:
    """Yields a directory to write to, and then makes the same changes in the folder.

    It has an empty placeholder for each file of the folder, so the writer decides which ones are deleted.
    """
    work = folder / ".partial"
    new, earlier = work / "new", work / "earlier"
    _restore(earlier, folder)  # the last writer may have died
    shutil.rmtree(work, ignore_errors=True)
    new.mkdir(parents=True)
    try:
        before = {Path(path.name) for path in folder.iterdir() if path.is_file()}
        for name in before:
            (new / name).write_bytes(_placeholder(folder / name))
        yield new
        after = set(_files(new))
        untouched = {name for name in before & after if _equals(new / name, _placeholder(folder / name))}
        _commit(new, folder, earlier, written=after - untouched, deleted=before - after)
        earlier.rename(work / "replaced")
    finally:
        _restore(earlier, folder)
        shutil.rmtree(work, ignore_errors=True)


def _commit(new: Path, folder: Path, earlier: Path, written: set[Path], deleted: set[Path]) -> None:
    """An index of shards goes first and comes last, so shards of two versions can never be loaded together."""
    earlier.mkdir()
    added = {name for name in written if not os.path.lexists(folder / name)}
    for name in sorted((written | deleted) - added, key=_is_index, reverse=True):
        if (folder / name).is_dir():
            raise IsADirectoryError(f"serry.transformers: cannot write {folder / name}, which is a directory")
        (earlier / name).parent.mkdir(parents=True, exist_ok=True)
        if name in written and not _is_index(name):
            with contextlib.suppress(OSError):  # not all file systems have links
                os.link(folder / name, earlier / name, follow_symlinks=False)
                continue
        (folder / name).replace(earlier / name)
    try:
        for name in sorted(written, key=_is_index):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (new / name).replace(folder / name)
    except BaseException:
        for name in added:
            (folder / name).unlink(missing_ok=True)
        raise


def _restore(earlier: Path, folder: Path) -> None:
    for name in sorted(_files(earlier), key=_is_index):
        (earlier / name).replace(folder / name)


def _files(directory: Path) -> list[Path]:
    return [path.relative_to(directory) for path in directory.rglob("*") if not path.is_dir()]


def _placeholder(path: Path) -> bytes:
    return path.read_bytes() if path.name in _READ_BY_WRITERS else b""


def _equals(path: Path, contents: bytes) -> bool:
    return path.stat().st_size == len(contents) and path.read_bytes() == contents


def _is_index(name: Path) -> bool:
    return ".index." in name.name
