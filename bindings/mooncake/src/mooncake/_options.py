"""What a group is made with, and what the environment says about it."""

from typing import overload

import torch

from _serry_plugin import variables

MAX_RANKS = 1024  # serry's


def _enabled(name: str) -> bool:
    return variables.switch(name, True)


class MooncakeBackendOptions:
    """pg_options of a group over the backends "mooncake-cpu" and "mooncake".

    max_group_size: how many ranks the group can ever have (default, and for 0 or less: those that it begins with).
    active_ranks: int32 [max_group_size] or longer, on any device: shows from now on who is active (1) and who is not (0). What it holds before
        does not matter. It changes only inside calls of this process.
    is_extension: this process is to join a group that runs. Until join_group its collectives have itself alone as member.
    auto_deactivate_on_failure: who is lost stops being active by itself; otherwise by deactivate_ranks.
    auto_sync_on_failure: accepted, without effect: an operation that lost somebody always returns what all survivors agree on.
    """

    __slots__ = ("_active_ranks", "_auto_deactivate", "_capacity", "_extension")

    @overload
    def __init__(self, active_ranks: torch.Tensor, is_extension: bool = False, max_group_size: int | None = None) -> None: ...
    @overload
    def __init__(self, max_group_size: int, is_extension: bool = False) -> None: ...
    @overload
    def __init__(self, max_group_size: int, is_extension: bool, auto_deactivate_on_failure: bool, auto_sync_on_failure: bool) -> None: ...

    def __init__(self, *args, **named):
        # A tensor with one element would do as a number too, so that form is looked for first.
        if "active_ranks" in named or args and isinstance(args[0], torch.Tensor):
            self._mirrored(*args, **named)
        else:
            self._sized(*args, **named)

    def _mirrored(self, active_ranks, is_extension=False, max_group_size=None):
        if active_ranks.dtype != torch.int32 or not active_ranks.is_contiguous():
            raise ValueError(f"active_ranks must be a contiguous int32 tensor, but is {active_ranks.dtype} with strides {active_ranks.stride()}")
        self._sized(max_group_size, is_extension)
        self._active_ranks = active_ranks

    def _sized(self, max_group_size, is_extension=False, auto_deactivate_on_failure=None, auto_sync_on_failure=None):
        if (auto_deactivate_on_failure is None) != (auto_sync_on_failure is None):
            raise TypeError("auto_deactivate_on_failure and auto_sync_on_failure must be given together")
        deactivate = auto_deactivate_on_failure if auto_deactivate_on_failure is not None else True
        if auto_sync_on_failure and not deactivate:
            raise ValueError("auto_sync_on_failure needs auto_deactivate_on_failure")
        if max_group_size is not None and max_group_size <= 0:
            max_group_size = None
        if max_group_size is not None and max_group_size > MAX_RANKS:
            raise ValueError(f"max_group_size must be at most {MAX_RANKS}, but is {max_group_size}")
        self._active_ranks = None
        self._capacity, self._extension, self._auto_deactivate = max_group_size, bool(is_extension), bool(deactivate)


def from_environment() -> MooncakeBackendOptions:
    """The options of a group that was given none. Only here the environment is read."""
    return MooncakeBackendOptions(None, False, _enabled("MOONCAKE_PG_AUTO_DEACTIVATE_ON_FAILURE"), _enabled("MOONCAKE_PG_AUTO_SYNC_ON_FAILURE"))
