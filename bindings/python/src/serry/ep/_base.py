"""The life of a buffer: its creation, its placement of experts, and its end."""

from __future__ import annotations

import json
import weakref
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal, NoReturn

import torch

from .. import _loader
from .._tracing import public
from ..errors import ranks_of
from . import _abi, _checks, _gradients, _world
from ._channel import Channel, Settings
from ._errors import reason
from ._kernels import KernelSettings
from ._lane_setup import LaneSetup
from ._lanes import Lanes, gpu_in_use, warn

if TYPE_CHECKING:
    from .._torch import Step

Policy = Literal["fail", "rerun", "drop", "renormalise", "renormalize"]

_POLICIES = {"fail": _abi.FAIL, "rerun": _abi.RERUN, "drop": _abi.CONTINUE, "renormalise": _abi.CONTINUE, "renormalize": _abi.CONTINUE}

_out_of_step: set[int] = set()  # groups in which this process, a replacement, has failed to take over a buffer


@public("serry.ep.Buffer")
class BufferBase(KernelSettings, LaneSetup):
    """The part of :class:`Buffer` that does not move rows."""

    _quiet = False
    """Experts without a live replica are left out of the log and the metrics, because the program reports them itself."""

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
        strict: bool | None = None,
        num_experts: int | None = None,
        replicas: int = 1,
        placement: Any = None,
        device: torch.device | str | None = None,
        stream: Any = None,
    ) -> None:
        backend, own_world = _world.backend_of(group)
        if backend.handle in _out_of_step:
            raise RuntimeError("serry.ep: this replacement could not take over an earlier buffer of the group: restart the process")
        gpu_bytes = sum(min(max(int(n or 0), 0), 1 << 62) for n in (num_nvl_bytes, num_rdma_bytes))
        self._channel = Channel(backend, own_world, _world.stopping(group), gpu_bytes)
        if own_world:
            named = group or torch.distributed.group.WORLD
            self._channel.group = self._channel.group._replace(name=named.group_name, description=named.group_desc)
        self.group, self.rank, self.group_size = group, int(backend.rank()), int(backend.ranks)
        self.num_nvl_bytes, self.num_rdma_bytes, self.low_latency_mode = num_nvl_bytes, num_rdma_bytes, low_latency_mode
        self.on_failure = on_failure or ("drop" if enable_shrink else "fail")
        self.device, self.stream = _abi.CPU, stream
        self.num_experts: int | None = None
        self._renormalise = self.on_failure in ("renormalise", "renormalize")
        self._local: dict[int, list[int]] = {}
        self._weights_name: str | None = None
        self._repair: weakref.ref[Any] | None = None
        self._inherits_repair = False  # the others have one, which this replacement has yet to make
        self._joined = bool(self._channel.info().joined)  # a replacement: the others are in their steps
        try:
            try:
                if not isinstance(self.on_failure, str) or self.on_failure not in _POLICIES:
                    raise ValueError(f'on_failure must be "fail", "rerun", "drop" or "renormalise", but is {on_failure!r}')
                if strict and _POLICIES[self.on_failure] == _abi.CONTINUE:
                    raise ValueError(f'strict needs on_failure "fail" or "rerun", but that is "{self.on_failure}"')
                self._only_on = _checks.device(device)
                self.device = self._only_on or _abi.CPU
                policy = _POLICIES[self.on_failure]
                strict = None if strict is None and policy != _abi.CONTINUE else bool(strict)
                self._channel.configure(Settings(policy, strict, quiet=self._quiet, renormalise=self._renormalise))
                self._place(placement, replicas, num_experts)
                self._first_replicas = self._channel.settings.replicas
                lanes = self._offer_lanes()
                if self._joined:
                    self._inherit(lanes, explicit_experts=num_experts is not None)
            except ValueError as error:
                if self._joined:
                    raise ValueError(f"serry.ep: rank {self.rank} cannot take over the buffer: {reason(error)}") from None
                self._refuse(error)
            if self._lanes is not None:  # they have taken num_rdma_bytes
                self._channel.gpu_bytes = self._channel._unreserved = gpu_bytes - self._lanes.size
            if (gpu := self._only_on or gpu_in_use()) != _abi.CPU:
                self._channel.prepare(gpu)
            if not self._joined:
                self._agree_on_lanes(lanes, self.num_experts or 1)
            self._bequeath()
        except BaseException:
            self._give_up()
            raise

    def _give_up(self) -> None:
        """Leaves the buffer after a failed start. A replacement is out of step with the others from then on."""
        if self._joined:
            _out_of_step.add(self._channel.backend.handle)
        self._close_lanes()
        self._channel.drop()

    def _reopen(self, rejoin: Callable[[Any], Any]) -> None:
        """Takes the buffer over from this rank's evicted self. rejoin returns a new backend for the old one."""
        old, settings = self._channel, self._channel.settings
        channel = Channel(rejoin(old.backend), old.own_world, old.stops, old.gpu_bytes)
        lanes = None if old.link is None else self._lanes
        old.drop()
        self._channel, channel.group = channel, old.group
        channel.configure(settings._replace(placement=None, replicas=self._first_replicas))
        self._inherit(lanes, explicit_experts=False)
        channel.set_timeout(old.timeout)
        self._bequeath()

    def _description(self) -> dict[str, Any]:
        """Returns what a replacement must know of this buffer."""
        s = self._channel.settings
        return {
            "on_failure": self.on_failure.replace("ize", "ise"),
            "strict": bool(s.strict),
            "ranks": self.group_size,
            "num_experts": self.num_experts,
            "repair": self._inherits_repair or self._channel.derive is not None,
            "first_replicas": self._first_replicas,
            "replicas": s.replicas,
            "lane_bytes": self._lane_bytes,
            "placement": None if s.placement is None else s.placement.view(self.group_size, -1).tolist(),
        }

    def _bequeath(self) -> None:
        self._channel.attach(json.dumps(self._description()).encode())

    def _inherit(self, lanes: Lanes | None, explicit_experts: bool) -> None:
        """Compares a replacement's settings with those of the others, and takes their present placement."""
        try:
            mine, theirs = self._description(), json.loads(self._channel.attached())
        except ValueError:
            raise ValueError("the other ranks have not made it with serry.ep.Buffer, so their placement is unknown") from None

        def compare(name: str, *accepted: Any) -> None:
            if mine[name] != theirs[name] and mine[name] not in accepted:
                raise ValueError(f"{name} is {mine[name]!r}, but the other ranks have {theirs[name]!r}")

        self._inherit_lanes(lanes, theirs["lane_bytes"] if theirs["ranks"] == self.group_size else 0)
        compare("on_failure")
        compare("strict")
        self._first_replicas, self._inherits_repair = theirs["first_replicas"], theirs["repair"]
        if theirs["ranks"] != self.group_size:  # the group has grown, so all ranks call set_placement next
            return
        if explicit_experts and theirs["num_experts"] is not None:
            compare("num_experts")
        if mine["placement"] is None:
            compare("replicas", theirs["first_replicas"])
        self._place(theirs["placement"], theirs["replicas"], theirs["num_experts"] or self.num_experts)
        if mine["placement"] is not None:
            present = dict(enumerate(theirs["placement"])) if theirs["placement"] else {self.rank: self.local_experts()}
            for rank, experts in present.items():
                if (given := sorted(set(mine["placement"][rank]) - {-1})) != (held := sorted(set(experts) - {-1})):
                    raise ValueError(
                        f"placement gives rank {rank} the experts {given}, but the other ranks have {held} there:"
                        " leave placement out, and load the experts that local_experts() then returns"
                    )

    def destroy(self) -> None:
        """Returns the buffer's memory, as dropping the buffer does. Tensors that it has returned stay valid.

        It is not collective. For ranks that go on using the buffer, this one is a lost rank.
        """
        self._channel.gradients.warn()
        if self._repair is not None and (repair := self._repair()) is not None:
            repair.close()
        try:
            self._channel.steps.finish_combines()  # so that their hooks still work
        finally:
            self._close_lanes()
            self._channel.close()

    def __del__(self) -> None:
        channel = getattr(self, "_channel", None)
        if self._lanes is not None:
            self._lanes.drop()  # first, because it waits for the queued steps
        if channel is not None and not channel.in_graph and not channel.steps.has_hooks():
            channel.drop()  # otherwise that happens when the hooks and graphs are gone too

    def synchronize(self) -> None:
        """Ends the steps that are in flight, as :func:`serry.boundary` needs. All ranks call it together. Handles stay valid.

        With steps in kernels it waits for the GPU. It raises the error that has stopped those, after which they work again.
        """
        self._synchronize_lanes()
        self._channel.steps.drain()

    def set_timeout(self, timeout: float | timedelta | None) -> None:
        """Sets how many seconds a rank may be late in a dispatch or combine before it is evicted. None: the timeout of the group."""
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        if seconds is not None and not seconds > 0:
            raise ValueError(f"serry.ep: timeout must be positive or None, but is {timeout!r}")
        self._channel.set_timeout(0 if seconds is None else max(1, int(min(seconds, 1e9) * 1e9)))

    # Placement.

    def set_placement(self, placement: Any = None, *, replicas: int = 1, num_experts: int | None = None) -> None:
        """Changes where the experts are. All ranks call it between the same two dispatches; steps in flight keep their placement.

        It moves no weights, but after :meth:`load_experts` it loads this rank's experts if they change. If the
        arguments are refused, the placement is as before. It is also needed after the group has grown.
        """
        before = self._channel.settings, self.num_experts, self.group_size
        try:
            try:
                if self._channel.derive is not None:
                    raise ValueError("set_placement cannot be used while a Repair places the experts")
                if placement is not None or replicas != 1:
                    self._refuse_if_captured("a placement")
                self._place(placement, replicas, self.num_experts if num_experts is None else num_experts)
            except ValueError as error:
                self._refuse(error)
            self._agree()
        except ValueError:
            settings, self.num_experts, self.group_size = before
            self._channel.configure(settings)
            self._local.clear()
            raise
        self._bequeath()
        if self._weights_name is not None:
            self.load_experts(self._weights_name)

    def load_experts(self, name: str) -> None:
        """Calls the ``load_experts`` of :class:`serry.Options` with :meth:`local_experts`, unless they are loaded.

        All ranks call it before the first step, with one name for each buffer. It does not communicate. A
        replacement has loaded them in init_process_group, while the others went on serving, so there it returns
        at once. If loading raises an exception, this rank is a lost rank of the buffer.
        """
        channel = self._channel
        if not isinstance(name, str) or not name or "\0" in name:
            raise ValueError(f"serry.ep: name must be a non-empty string without zero bytes, but is {name!r}")
        if self._weights_name not in (None, name):
            raise ValueError(f"serry.ep: this buffer has loaded its experts as {self._weights_name!r} already")
        if self.num_experts is None:
            raise ValueError("serry.ep: load_experts needs a buffer that was made with num_experts or placement")
        if channel.derive is not None:
            raise ValueError("serry.ep: load_experts cannot be used while a Repair places the experts")
        layer = channel.layer(self.num_experts)
        with _loader.reraising():
            channel.call(channel.library.serry_ep_load_experts, layer, name.encode())
        self._weights_name = name

    def _place(self, placement: Any, replicas: Any, num_experts: Any) -> None:
        if self._channel.link is not None and self.group_size != self._channel.backend.ranks:
            warn("the group has grown")
            self._unlink()
        self.group_size = self._channel.backend.ranks
        slots = None if placement is None else _checks.placement(placement, self.group_size)
        if num_experts is None and slots is not None:
            num_experts = int(slots.max()) + 1
        self.num_experts = None if num_experts is None else _checks.number("num_experts", num_experts, 1, _checks.MAX_EXPERTS)
        replicas = _checks.number("replicas", replicas, 1, self.group_size)
        self._channel.configure(self._channel.settings._replace(replicas=replicas, placement=slots))
        self._local.clear()
        try:
            self._channel.layer(self.num_experts or 1)
        except ValueError as error:
            raise ValueError(f"placement is not valid: {reason(error)}") from None

    def _agree(self) -> Step:
        step = self._channel.empty_step(self.num_experts or 1)
        step.abandon("the step had no tokens")
        return step

    def local_experts(self, num_experts: int | None = None) -> list[int]:
        """Returns the experts of this rank, ascending and each once. Received rows and counts are in this order."""
        experts = self._experts(num_experts)
        if experts not in self._local:
            self._local[experts] = self._channel.local_experts(experts)
        return list(self._local[experts])

    def reduce_gradients(self, parameters: Iterable[Any] | torch.Tensor, slots: Sequence[int] | None = None) -> None:
        """Gives each replica of an expert the sum of their gradients, with the same bits. All ranks call it after the backward pass.

        If a rank has been lost since the forward pass, it raises :class:`serry.RankLost` on all survivors, which must clear their
        gradients and repeat the step. Under "drop" and "renormalise" the sums lack that rank's part instead, if the group continues.

        Args:
            parameters: tensors with a row for each of :meth:`local_experts`, or one module for each of them.
            slots: the row or module of each local expert, if they are not in that order. :meth:`Repair.select` returns them.
        """
        self._channel.steps.drain()
        if self.num_experts is None:
            raise ValueError("serry.ep: reduce_gradients needs a buffer that was made with num_experts or placement")
        _gradients.reduce(self._channel, self.num_experts, self.local_experts(), parameters, slots)

    def active_ranks(self) -> tuple[int, ...]:
        """Returns the ranks that the next step starts with, as far as this rank knows.

        Ranks learn of a loss at different times. For a decision that all must make alike, use :attr:`Handle.active_ranks`.
        """
        return ranks_of(_abi.mask(self._channel.info().active))

    def _experts(self, num_experts: Any) -> int:
        """Returns the number of experts of a call."""
        if self._channel.backend.ranks != self.group_size:
            raise ValueError(f"the group has grown to {self._channel.backend.ranks} ranks: call set_placement on the earlier ranks")
        if num_experts is None and self.num_experts is None:
            raise ValueError("num_experts is None: pass it to this call, or to the buffer")
        experts = self.num_experts if num_experts is None else num_experts
        if type(experts) is not int or not 0 < experts <= _checks.MAX_EXPERTS:
            experts = _checks.number("num_experts", experts, 1, _checks.MAX_EXPERTS)
        if self.num_experts not in (None, experts):
            raise ValueError(f"num_experts is {experts}, but the buffer has {self.num_experts}")
        return experts

    def _refuse(self, error: ValueError) -> NoReturn:
        self._channel.refuse(error)
