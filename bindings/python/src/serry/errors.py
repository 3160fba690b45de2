"""What can go wrong in a group, as exceptions and as data."""

from __future__ import annotations

import enum
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING

from torch.distributed import DistBackendError

from . import _losses

__all__ = ["Code", "Evicted", "Failure", "RankLost", "SourceLost"]


class Code(enum.IntEnum):
    """What a :class:`Failure` is; the numbers are those of ``serry.h``."""

    ARGUMENT = 1
    HANDLE = 2
    RANK_LOST = 3
    SOURCE_LOST = 4
    MISMATCH = 5
    DEADLOCK = 6
    FAILED = 7
    EVICTED = 8
    NO_QUORUM = 9
    CLOSED = 10
    TIMEOUT = 11
    INTERRUPTED = 12
    ALL_GONE = 13
    MEMORY = 14
    STORE = 15
    FORK = 16
    UNSUPPORTED = 17
    SYSTEM = 18
    BUG = 19
    STEP = 20
    LATE = 21


@dataclass(frozen=True)
class Failure:
    """The details of an error of a group. Ranks are those of the group."""

    code: Code
    text: str
    ranks: tuple[int, ...] = ()
    """The ranks that were lost, alike on all survivors."""
    epoch: int = 0
    """The version of the group in which it happened."""
    rank: int | None = None
    """This process."""
    peer: int | None = None
    """The rank that the error is about."""


class _Lost(DistBackendError):
    """An error with its details in ``failure``."""

    failure: Failure | None

    def __init__(self, text: str = "", failure: Failure | None = None) -> None:
        super().__init__(text)
        self.failure = failure

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks of the group that were lost."""
        return self.failure.ranks if self.failure else ()

    @property
    def epoch(self) -> int:
        """The version of the group's membership after the lost ranks were removed."""
        return self.failure.epoch if self.failure else 0


class RankLost(_Lost):
    """Ranks died or were excluded. All survivors get this for the same operation; on_failure says what the next one does."""


class SourceLost(_Lost):
    """The only rank that had the data died: the root of a broadcast or scatter, a sender. All survivors get this alike."""


class Evicted(_Lost):
    """The others have gone on without this process. Its last results may have been computed again: do not publish them."""


_KINDS = {Code.RANK_LOST: RankLost, Code.SOURCE_LOST: SourceLost}

if not TYPE_CHECKING:
    del RankLost  # a program that names it handles losses, and only __getattr__ can see that

    def __getattr__(name):
        if name != "RankLost":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        _losses.looked_up(sys._getframe(1))
        return _KINDS[Code.RANK_LOST]


def ranks_of(mask: int) -> tuple[int, ...]:
    """The numbers of the bits that are set."""
    return tuple(i for i in range(mask.bit_length()) if mask >> i & 1)


def failure_of(facts: dict[str, int | str]) -> Failure:
    """A Failure from what the native part says."""
    rank, peer = int(facts["rank"]), int(facts["peer"])
    return Failure(
        code=Code(facts["code"]),
        text=str(facts["text"]),
        ranks=ranks_of(int(facts["lost"])),
        epoch=int(facts["epoch"]),
        rank=rank if rank >= 0 else None,
        peer=peer if peer >= 0 else None,
    )


def error_of(code: int, text: str, facts: dict[str, int | str]) -> _Lost:
    """The exception for an error of the kinds that have a class of their own."""
    kind = _KINDS.get(Code(code), Evicted)
    return kind(text, failure_of(facts))
