"""The life of a buffer: its creation, its placement of experts, and its end."""

from __future__ import annotations

import contextlib
from datetime import timedelta
from typing import Any, Literal

import torch
from torch.distributed import DistBackendError

from ..errors import ranks_of
from . import _abi, _checks, _world
from ._channel import Channel, Settings, Shape
from ._errors import reason
from ._kernels import KernelSettings

Policy = Literal["fail", "rerun", "drop", "renormalise", "renormalize"]

_POLICIES = {"fail": _abi.FAIL, "rerun": _abi.RERUN, "drop": _abi.CONTINUE, "renormalise": _abi.CONTINUE, "renormalize": _abi.CONTINUE}


class BufferBase(KernelSettings):
    """The part of :class:`Buffer` that does not move rows."""

    def __init__(
        self,
        group: Any = None,
        num_nvl_bytes: int = 0,
        num_rdma_bytes: int = 0,
        low_latency_mode: bool = False,
        num_qps_per_rank: int = 0,
        allow_nvlink_for_low_latency_mode: bool = True,
        allow_mnnvl: bool = False,
        explicitly_destroy: bool = False,
        enable_shrink: bool = False,
        *,
        on_failure: Policy | None = None,
        strict: bool = False,
        num_experts: int | None = None,
        replicas: int = 1,
        placement: Any = None,
        device: torch.device | str | None = None,
        stream: Any = None,
    ) -> None:
        backend, self._own_world = _world.backend_of(group)
        self._channel = Channel(backend)
        self.group, self.rank, self.group_size = group, int(backend.rank()), int(backend.ranks)
        self.num_nvl_bytes, self.num_rdma_bytes, self.low_latency_mode = num_nvl_bytes, num_rdma_bytes, low_latency_mode
        self.on_failure = on_failure or ("drop" if enable_shrink else "fail")
        self.device, self.stream = _abi.CPU, stream
        self.num_experts: int | None = None
        self._renormalise = self.on_failure in ("renormalise", "renormalize")
        self._local: dict[int, list[int]] = {}
        alone = bool(self._channel.info().joined)  # a replacement: the others are in their steps, and compare their settings there
        try:
            try:
                if not isinstance(self.on_failure, str) or self.on_failure not in _POLICIES:
                    raise ValueError(f'on_failure must be "fail", "rerun", "drop" or "renormalise", but is {on_failure!r}')
                if strict and _POLICIES[self.on_failure] == _abi.CONTINUE:
                    raise ValueError(f'strict needs on_failure "fail" or "rerun", but that is "{self.on_failure}"')
                self._only_on = _checks.device(device)
                self.device = self._only_on or _abi.CPU
                self._channel.configure(Settings(_POLICIES[self.on_failure], bool(strict)))
                self._place(placement, replicas, num_experts)
            except ValueError as error:
                if alone:
                    raise
                self._refuse(error)
            if not alone:
                self._agree()
        except ValueError:
            if not alone:
                with contextlib.suppress(DistBackendError):
                    self.destroy()
            raise

    def destroy(self) -> None:
        """Returns the buffer's memory. All active ranks call it together. Tensors that it has returned stay valid."""
        try:
            self._channel.close()
        finally:
            if self._own_world:
                self._channel.backend.shutdown()

    def synchronize(self) -> None:
        """Ends the steps that are in flight, as :func:`serry.boundary` needs. All ranks call it together. Handles stay valid."""
        self._channel.drain()

    def set_timeout(self, timeout: float | timedelta | None) -> None:
        """Sets how many seconds a rank may be late in a dispatch or combine before it is evicted. None: the timeout of the group."""
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        if seconds is not None and not seconds > 0:
            raise ValueError(f"serry.ep: timeout must be positive or None, but is {timeout!r}")
        self._channel.set_timeout(0 if seconds is None else max(1, int(min(seconds, 1e9) * 1e9)))

    # Placement.

    def set_placement(self, placement: Any = None, *, replicas: int = 1, num_experts: int | None = None) -> None:
        """Changes where the experts are. All ranks call it between the same two dispatches; steps in flight keep their placement.

        It moves no weights. If it raises, the placement is as before. It is also needed after the group has grown.
        """
        before = self._channel.settings, self.num_experts, self.group_size
        try:
            try:
                self._place(placement, replicas, self.num_experts if num_experts is None else num_experts)
            except ValueError as error:
                self._refuse(error)
            self._agree()
        except ValueError:
            settings, self.num_experts, self.group_size = before
            self._channel.configure(settings)
            self._local.clear()
            raise

    def _place(self, placement: Any, replicas: Any, num_experts: Any) -> None:
        self.group_size = self._channel.backend.ranks
        slots = None if placement is None else _checks.placement(placement, self.group_size)
        if num_experts is None and slots is not None:
            num_experts = int(slots.max()) + 1
        self.num_experts = None if num_experts is None else _checks.number("num_experts", num_experts, 1, _checks.MAX_EXPERTS)
        replicas = _checks.number("replicas", replicas, 1, self.group_size)
        self._channel.configure(self._channel.settings._replace(replicas=replicas, placement=slots))
        self._local.clear()
        try:
            self._channel.layer(Shape(experts=self.num_experts or 1))
        except ValueError as error:
            raise ValueError(f"placement is not valid: {reason(error)}") from None

    def _agree(self) -> None:
        self._channel.agree(Shape(experts=self.num_experts or 1, renormalise=self._renormalise))

    def local_experts(self, num_experts: int | None = None) -> list[int]:
        """Returns the experts of this rank, ascending and each once. Received rows and counts are in this order."""
        experts = self._experts(num_experts)
        if experts not in self._local:
            self._local[experts] = self._channel.local_experts(experts)
        return list(self._local[experts])

    def active_ranks(self) -> tuple[int, ...]:
        """Returns the ranks that the next step starts with."""
        return ranks_of(_abi.mask(self._channel.info().active))

    def _experts(self, num_experts: Any) -> int:
        """Returns the number of experts of a call."""
        if self._channel.backend.ranks != self.group_size:
            raise ValueError(f"the group has grown to {self._channel.backend.ranks} ranks: call set_placement on the earlier ranks")
        experts = _checks.number("num_experts", self.num_experts if num_experts is None else num_experts, 1, _checks.MAX_EXPERTS)
        if self.num_experts not in (None, experts):
            raise ValueError(f"num_experts is {experts}, but the buffer has {self.num_experts}")
        return experts

    def _refuse(self, error: ValueError) -> Any:
        self._channel.refuse(reason(error))
