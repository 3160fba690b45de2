"""Turns ssd_offload_path into a directory of this client's own on each SSD."""

from __future__ import annotations

import contextlib
import fcntl
import glob
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from _serry_plugin import variables

from .._variables import DISK_LIMITS
from ..mooncake_config import parse_size
from . import codes, forks

_PATH_VARIABLE = "MOONCAKE_OFFLOAD_FILE_STORAGE_PATH"
_MAX_DISK_USERS = 1024
_RANK_DIRECTORY = re.compile(r"/rank(_\d+)+$")  # SGLang appends it to whatever the user has typed


@dataclass(frozen=True)
class Claim:
    """A directory for the library. Without a lock it could not be made, and the library finds and reports the error."""

    directory: Path
    limit: int  # 0: none
    lock: IO[bytes] | None


def _disk_limit() -> int:
    """Returns the lowest limit that a variable puts on a client's SSDs, or 0. Each of Mooncake's backends has its own variable."""
    limits = []
    for name in DISK_LIMITS:
        try:
            limits.append(parse_size(variables.text(name) or 0))
        except ValueError as err:
            raise ValueError(f"{name}: {err}") from None
    return min(filter(None, limits), default=0)


def _split(paths: str) -> list[str]:
    """Returns the paths of a list, without the spaces, quotes and brackets around them, and with ~ and $VARIABLES expanded."""
    typed = _RANK_DIRECTORY.sub("", paths)
    listed = typed.strip()
    if listed.startswith("[") and listed.endswith("]"):
        listed = listed[1:-1]
    names = [name for part in re.split("[,;]", listed) if (name := part.strip(" \t\r\n\"'"))]
    if not names:
        return [paths] if typed != paths else []
    names[-1] += paths[len(typed) :]
    return [os.path.expanduser(os.path.expandvars(name)) for name in names]


def _holds_disk(root: str) -> bool:
    return bool(glob.glob(os.path.join(glob.escape(root), "serry-*", "serry.volume")))


def roots(paths: str) -> list[str]:
    """Returns the SSDs that a setting names. Commas and semicolons separate them.

    The whole text may exist as a directory, because SGLang creates it. But release 0.2.0 took such a text, and one in quotes, for
    a single path. If it has left a disk there, that disk stays in use.
    """
    variable = variables.text(_PATH_VARIABLE)
    paths = paths or variable or "/data/file_storage"
    names = _split(paths)
    if not names:
        raise ValueError(f"{paths!r} names no directory")
    former = variables.verbatim(_PATH_VARIABLE) if paths == variable else paths
    for odd in [former], [name.strip() for name in former.split(",") if name.strip()]:
        if odd != names and any(name not in names and _holds_disk(name) for name in odd):
            codes.log.warning(
                "mooncake.store: using %s, where an earlier release has left a disk; delete it to use %s",
                " and ".join(map(os.path.abspath, odd)), " and ".join(names),
            )  # fmt: skip
            names = odd
            break
    return list({os.path.realpath(name): name for name in names}.values())


def claim_directory(root: str) -> tuple[Path, IO[bytes]]:
    """Returns the first subdirectory of root that no running client uses, and the open file that holds it. The ranks of a server
    are given one path, and each needs a directory of its own, which a restarted one finds again."""
    Path(root).mkdir(parents=True, exist_ok=True)
    for number in range(_MAX_DISK_USERS):
        lock = open(Path(root, f"serry-{number}.lock"), "ab", buffering=0)
        forks.close_in_children(lock)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            lock.close()
        else:
            return Path(root, f"serry-{number}"), lock
    raise ValueError(f"{_MAX_DISK_USERS} clients use {root} already")


def claim_disks(paths: str, cleanup: contextlib.ExitStack) -> list[Claim]:
    """Claims a directory on each SSD of a list until cleanup ends, with an equal share of the limit. Those without a lock come last."""
    names, claims = roots(paths), []
    limit = _disk_limit()
    share = limit and max(limit // len(names), 1)
    for root in names:
        try:
            directory, lock = claim_directory(root)
        except OSError:
            claims.append(Claim(Path(root, "serry-0"), share, None))
        else:
            cleanup.callback(release_directory, lock)
            claims.append(Claim(directory, share, lock))
    return sorted(claims, key=lambda claim: claim.lock is None)


def release_directory(lock: IO[bytes]) -> None:
    """Frees a claimed directory at once, also if a child that has just been forked still has the file open."""
    if not lock.closed:  # as it is in a child, which must leave its parent's lock alone
        fcntl.flock(lock, fcntl.LOCK_UN)
        lock.close()
