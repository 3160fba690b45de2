"""What a member attaches for a newcomer: a mark, how many groups torch has numbered (8 bytes), and the program's bytes.

A replacement makes its groups as the founders did, also those that they have destroyed since. By that number it knows that
nobody will come to these.
"""

from __future__ import annotations

from . import _private

_MARK = b"\0serry1\0"
_HEAD = len(_MARK) + 8


def pack(given: bytes) -> bytes:
    if not isinstance(given, bytes):
        raise TypeError(f"serry.boundary: attach must return bytes, not {type(given).__name__}")
    count: int = _private.world_state("group_count", int, "a replacement times out in new_group for a group that the others have destroyed")
    return _MARK + count.to_bytes(8, "little") + given


def unpack(attached: bytes) -> tuple[int, bytes]:
    """The number of groups, and the program's bytes. A member that is written in another language gives only these."""
    if not attached.startswith(_MARK):
        return 0, attached
    return int.from_bytes(attached[len(_MARK) : _HEAD], "little"), attached[_HEAD:]
