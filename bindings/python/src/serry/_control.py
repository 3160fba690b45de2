"""What a program can ask and tell its groups beyond torch.distributed."""

from __future__ import annotations

import json
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from . import _attached, _losses, _meshes, _native, _private
from ._backend import Options, native_group, timeout_of
from .errors import Failure, failure_of, ranks_of

Group = dist.ProcessGroup | None
"""A process group of torch.distributed; None is the default one."""


def _of(group: Any) -> Any:
    native = _native.load()
    if group is None:
        group = dist.group.WORLD
        if group is None:
            raise RuntimeError("serry: the default process group is not initialized; call init_process_group first")
    found = native_group(group, native)
    if found is None:
        raise ValueError("serry: this process group does not use the serry backend")
    return found


@dataclass(frozen=True)
class Joined:
    """How this process came into its world."""

    replacement: bool
    """Whether it came into a running world."""
    boundary: int
    """The number of the Boundary at which it entered."""
    attached: bytes
    """What a member attached for it there; empty for a founder."""


def join(options: Options | None = None, *, timeout: timedelta | None = None) -> Joined:
    """Makes this process a member of the world that its environment describes: ``init_process_group("serry", "serry://")``, and what
    a replacement needs to go on.

    Args:
        options: for the default group.
        timeout: of an operation, and of the waiting for the others; None: torch's default, 30 minutes.
    """
    dist.init_process_group("serry", init_method="serry://", timeout=timeout, pg_options=options)
    return joined()


def joined(group: Group = None) -> Joined:
    """How this process came into the world of a group."""
    g = _of(group)
    return Joined(g.replacement, g.entered, _attached.unpack(g.attached())[1])


def boundary(attach: Callable[[], bytes] | bytes | None = None, group: Group = None, *, timeout: float | timedelta | None = None) -> list[int]:
    """Lets newcomers in. Every member calls it at the same place of its program, the start of a step, say; it costs next to nothing
    when nobody waits.

    Args:
        attach: bytes for the newcomers, at most 16 MiB less 16, or a function that makes them, called only if somebody enters: the
            number of the step, say.
        group: any group of the world.
        timeout: seconds that the others may be late; None: the timeout of the default group.

    Returns:
        The ranks that came in, alike on all: a newcomer's first call is the one at which it entered. After :func:`shrink` there are none.
    """
    if not (attach is None or isinstance(attach, bytes) or callable(attach)):
        raise TypeError(f"serry.boundary: attach must be bytes or a function that returns them, not {type(attach).__name__}")

    _losses.handled()

    def give() -> bytes:
        return _attached.pack(attach() if callable(attach) else attach or b"")

    backend = _of(group)
    if backend.is_subgroup and getattr(native_group(dist.group.WORLD, _native.load()), "is_subgroup", False):
        if backend.waiting():
            warnings.warn("serry: a replacement waits, but cannot join a group that has shrunk; restart all ranks instead", stacklevel=2)
        return []
    if admitted := backend.boundary(give, timeout_of(timeout)):
        _meshes.forget_steps()
    return list(ranks_of(admitted))


def waiting(group: Group = None) -> list[int]:
    """The ranks whose place a process asks for: it enters at the next :func:`boundary`."""
    return list(ranks_of(_of(group).waiting()))


def invite(group: Group = None) -> str:
    """What a process needs to come into the world of a group without a store: its SERRY_PEERS, with SERRY_REJOIN=1."""
    return str(_of(group).invite())


def leave(group: Group = None, *, timeout: float | timedelta | None = None) -> None:
    """Takes this process out of the world, in order: the others get what they still need of it. destroy_process_group does it too."""
    _of(group).leave(timeout_of(timeout))


def resume(group: Group = None, *, discard_messages: bool = False) -> list[int]:
    """Goes on after a loss: in a group that stays failed, or if no wait() has raised it, as in the backward pass of DistributedDataParallel.

    After a failed collective it acknowledges no later loss, so all survivors get the same ranks, and the next collective raises that
    loss on all of them. If only a message, :func:`active_ranks` or :func:`events` has shown the loss, every survivor must have seen it
    before it calls resume. A loss that the program has not been told of is left to the next collective.

    Args:
        group: the group that has lost a rank.
        discard_messages: also drop the messages that were sent before their senders knew of the loss, and end the posted receives.
            Pass it on all survivors to repeat an exchange from its beginning.

    Returns:
        The ranks with which the group goes on.
    """
    return list(ranks_of(_of(group).resume(discard_messages)["active"]))


def epoch(group: Group = None) -> int:
    """The version of a group: it grows when a member is lost or comes."""
    return int(_of(group).info()["epoch"])


def active_ranks(group: Group = None) -> torch.Tensor:
    """Who is active: int32, [ranks of the group], 1 for an active rank and 0 for another.

    Ranks learn of a loss at different times. For a decision that all must make alike, use work.lost or RankLost.ranks.
    """
    about = _of(group).info()
    return torch.tensor([about["active"] >> r & 1 for r in range(about["ranks"])], dtype=torch.int32)


def failure(group: Group = None) -> Failure | None:
    """The last error of a group, for those who got it as a plain DistBackendError; None if there was none.

    Without a group, it is the default group's error, unless another group or an expert buffer has failed after a later loss.
    """
    backends = [_of(group)]
    if group is None:
        backends += [native_group(other, _native.load()) for other in _private.world_state("pg_map", dict, "failure() needs a group")]
    found = [failure_of(facts) for backend in backends if backend is not None and (facts := backend.failure()) is not None]
    if group is None and (of_buffer := _losses.of_buffers.get(dist.group.WORLD)) is not None:
        found.append(of_buffer)
    return max(found, key=lambda failure: failure.epoch, default=None)


@dataclass(frozen=True)
class Event:
    """A change of the world. Ranks are those of the world."""

    epoch: int
    active: tuple[int, ...]
    lost: tuple[int, ...]
    joined: tuple[int, ...]
    time: float
    """Seconds since 1970."""
    why: str


def events(timeout: float | timedelta | None = None, group: Group = None) -> Iterator[Event]:
    """The changes of the world, one after the other, until none comes within timeout seconds (None: for ever), or this process is out.

    The last 256 are kept for who comes late: ``list(serry.events(0))`` are those since the last time.
    """
    g = _of(group)
    while True:
        e = g.next_event(timedelta(seconds=1) if timeout is None else timeout_of(timeout))
        if e is None and timeout is None:
            continue
        if e is None or e["over"]:
            return
        yield Event(e["epoch"], ranks_of(e["active"]), ranks_of(e["lost"]), ranks_of(e["joined"]), e["time"], e["why"])


def status(group: Group = None) -> dict[str, Any]:
    """What ``serry status --json`` says of the world of a group: its ranks, what they do, and a verdict on who waits for whom."""
    worlds: list[dict[str, Any]] = json.loads(_of(group).status())
    return worlds[0]
