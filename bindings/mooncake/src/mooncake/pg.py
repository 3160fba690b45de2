"""Mooncake's process group: importing this registers the torch.distributed backends "mooncake-cpu" and "mooncake".

    from mooncake import pg
    torch.distributed.init_process_group("mooncake-cpu", pg_options=pg.MooncakeBackendOptions(max_group_size=8))

A rank that dies is left out by the operation in which that is noticed, on all survivors alike; nothing is raised. See docs/reference/mooncake-api.md of serry
for what is different from Mooncake's own.

Where a function takes a backend, that is the process group: torch.distributed.group.WORLD, or what new_group returned. Ranks are those in it.
"""

import enum
import warnings
from dataclasses import dataclass, field

try:
    import serry
except (ImportError, OSError) as e:
    raise ModuleNotFoundError(f"mooncake.pg needs the serry package, which failed to import: {e}", name="mooncake") from e

import torch
import torch.distributed as dist

from ._elastic import Elastic, Rejected
from ._group import Backend, Work, bits
from ._options import MooncakeBackendOptions

__all__ = [
    "MooncakeBackendOptions", "ProposalStatus", "ProposeViewUpdateResponse", "SyncAfterFailureResponse", "SyncAfterFailureStatus", "ViewUpdateStatus",
    "activate_ranks", "createMooncakeBackend", "createMooncakeCpuBackend", "deactivate_ranks", "extend_group_size_to", "get_active_ranks",
    "get_current_epoch", "get_failed_ranks_hint", "get_local_success", "get_num_synced_ranks", "get_peer_state", "join_group", "recover_ranks",
    "set_collective_timeout_us", "set_device_filter", "set_fault_reconciliation_window_us", "set_host_ip", "set_p2p_timeout_us",
    "set_transfer_engine", "sync_after_failure",
]


class ProposalStatus(enum.IntEnum):
    Rejected = 0
    Applied = 1
    AppliedWithDroppedRanks = 2


ViewUpdateStatus = ProposalStatus


class SyncAfterFailureStatus(enum.IntEnum):
    Reconciled = 0
    NoPending = 1
    Rejected = 2


@dataclass(frozen=True)
class ProposeViewUpdateResponse:
    status: ProposalStatus
    new_epoch: int
    dropped_ranks: list[int] = field(default_factory=list)
    reject_reason: str = ""


@dataclass(frozen=True)
class SyncAfterFailureResponse:
    status: SyncAfterFailureStatus
    reject_reason: str = ""


def createMooncakeCpuBackend(opts, backendOptions=None) -> dist.ProcessGroup:
    """What torch calls for "mooncake-cpu"."""
    return Elastic(opts, backendOptions, "cpu")


def createMooncakeBackend(opts, backendOptions=None) -> dist.ProcessGroup:
    """What torch calls for "mooncake"."""
    return Elastic(opts, backendOptions, "cuda")


dist.Backend.register_backend("mooncake-cpu", createMooncakeCpuBackend, extended_api=True, devices=["cpu"])
dist.Backend.register_backend("mooncake", createMooncakeBackend, extended_api=True, devices=["cuda"])


def _group(backend) -> Elastic:
    """The group that a program means: some give what _get_backend says."""
    if isinstance(backend, Backend):
        return backend.group
    for group in Elastic.all:
        if backend is group or backend is group.backend:
            return group
    raise TypeError(f"expected a ProcessGroup with the backend mooncake-cpu or mooncake, but got a {type(backend).__name__} of another backend")


# ---- who is active ----


def get_active_ranks(backend: dist.ProcessGroup) -> torch.Tensor:
    """int32 [max_group_size], 1 for active ranks; or the tensor that the options gave. It changes in place."""
    group = _group(backend)
    group.deactivated()
    return group.mirror


def get_current_epoch(backend: dist.ProcessGroup) -> int:
    """Grows whenever who is active changes; equal on all ranks after a collective."""
    group = _group(backend)
    group.deactivated()
    return group.epoch


def get_num_synced_ranks(backend: dist.ProcessGroup) -> int:
    """How many ranks are there, or could be activated."""
    return _group(backend).present().bit_count()


def get_peer_state(backend: dist.ProcessGroup, ranks: list[int]) -> list[bool]:
    """Which of the ranks are there, or can be activated. If all are, they are from here on, on all active ranks, which ask alike."""
    ready = _group(backend).ready(bits(ranks))
    return [bool(ready >> r & 1) for r in ranks]


def _propose(backend, change, ranks) -> ProposeViewUpdateResponse:
    group = _group(backend)
    try:
        change(group, bits(ranks))
    except Rejected as e:
        return ProposeViewUpdateResponse(ProposalStatus.Rejected, group.epoch, reject_reason=str(e))
    return ProposeViewUpdateResponse(ProposalStatus.Applied, group.epoch)


def activate_ranks(backend: dist.ProcessGroup, ranks: list[int]) -> ProposeViewUpdateResponse:
    """Makes ranks active that have called join_group. All active ranks call it; who is active already stays so."""
    return _propose(backend, Elastic.activate, ranks)


recover_ranks = activate_ranks


def deactivate_ranks(backend: dist.ProcessGroup, ranks: list[int]) -> ProposeViewUpdateResponse:
    """Has ranks not be active any more: those that are lost, or that live and call this too."""
    return _propose(backend, Elastic.deactivate, ranks)


def join_group(backend: dist.ProcessGroup) -> None:
    """Makes this process an active member; returns when the active ones have let it in. Each group is joined for itself."""
    _group(backend).join()


def extend_group_size_to(backend: dist.ProcessGroup, size: int) -> None:
    """Does nothing: max_group_size says how large a group can be."""
    _group(backend)
    warnings.warn("extend_group_size_to has no effect; set max_group_size when creating the group", DeprecationWarning, stacklevel=2)


# ---- what became of an operation ----


def get_local_success(work: dist.Work) -> bool:
    """Whether all took part that were active when the operation was issued. Equal on all survivors, but for send and recv."""
    return isinstance(work, Work) and not work.lost()


def get_failed_ranks_hint(work: dist.Work) -> torch.Tensor | None:
    """int32 [max_group_size], 1 for who did not take part. None if the work is not of one of these groups."""
    return work.group.tensor(work.lost()) if isinstance(work, Work) else None


def sync_after_failure(backend: dist.ProcessGroup) -> SyncAfterFailureResponse:
    """Says whether somebody was lost since it was last called. There is nothing to wait for: an operation returns what all have agreed on."""
    lost, _group(backend).unsynced = _group(backend).unsynced, False
    return SyncAfterFailureResponse(SyncAfterFailureStatus.Reconciled if lost else SyncAfterFailureStatus.NoPending)


# ---- settings that Mooncake needs ----


def set_transfer_engine(engine: object | None) -> None:
    """Makes the groups that are created afterwards share the listeners of a mooncake.engine.TransferEngine. None ends that."""
    Elastic.engine = engine


def set_host_ip(host: str) -> None:
    """Sets the address at which other hosts reach this process, for the groups that are created afterwards."""
    Elastic.host = host or None


def set_device_filter(filters: list[str]) -> None:
    """Accepted, without effect: no InfiniBand device is used."""


def _time(us: int) -> None:
    if us < 0:
        raise ValueError(f"the time must not be negative, but is {us} microseconds")


def set_collective_timeout_us(us: int) -> None:
    """Accepted, without effect: a death is noticed at once. How late a living rank may be is the timeout of the group."""
    _time(us)


set_p2p_timeout_us = set_fault_reconciliation_window_us = set_collective_timeout_us
