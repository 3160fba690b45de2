"""Finds processes that dump core. Such a process never runs again, but Linux reports its exit only after the dump."""

from __future__ import annotations

import contextlib
import pathlib

FOR_EVER = 1e6
"""The seconds for which an engine that dumps core is reported as stuck, so that the proxy moves its requests at once."""


def in_progress(pid: int) -> bool:
    """Reports whether a process or one of its descendants is writing its core file."""
    folder = pathlib.Path("/proc", str(pid))
    children: list[str] = []
    with contextlib.suppress(OSError):
        if "\nCoreDumping:\t1" in (folder / "status").read_text(errors="replace"):
            return True
        for task in (folder / "task").iterdir():
            with contextlib.suppress(OSError):
                children += (task / "children").read_text().split()
    return any(in_progress(int(child)) for child in children)
