"""A buffer's connection to the library: its settings, a layer for each shape of a step, and its errors."""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
import warnings
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import torch
from torch.distributed import DistBackendError

from .. import _graphs, _native
from .._tracing import Group
from ..errors import Evicted, RankLost
from . import _abi, _checks
from ._abi import pointer
from ._errors import Rerun, c_text, exception, reason, report
from ._gradients import Unreduced
from ._lanes import Link

if TYPE_CHECKING:
    from .._torch import Step, Steps


class Settings(NamedTuple):
    """The rest of serry_ep_config."""

    policy: int = _abi.RERUN
    strict: bool | None = False
    """None: while the group stops after a loss."""
    replicas: int = 1
    placement: torch.Tensor | None = None
    quiet: bool = False
    renormalise: bool = False


Layers = dict[bytes, tuple[int, int]]
"""For each shape, as a serry_ep_config without the settings: the serry_ep, and its number of local experts."""


class Channel:
    """A serry_ep, with one derived layer for each shape. Its steps read layers, settings and stops by name."""

    link: Link | None = None
    """For steps in kernels among the same ranks."""
    _base = 0

    def __init__(self, backend: Any, own_world: bool, stops: Callable[[], bool], gpu_bytes: int = 0) -> None:
        self.backend, self.library, self.own_world = backend, _abi.load(), own_world
        self.stops = stops
        """Tells whether the process group stops after a loss."""
        self.gpu_bytes = self._unreserved = gpu_bytes
        """How much memory it reserves on its GPU."""
        self.gradients = Unreduced()
        self._pid = os.getpid()
        self.in_graph = False
        """A backward pass may use the channel after its buffer was dropped."""
        self.derive: Callable[[_abi.Config], int] | None = None
        """Makes the layers in place of serry_ep_derive, with a placement of its own."""
        self.settings = Settings()
        name, description = backend.labels
        self.group = Group(name, description, int(backend.rank()), int(backend.ranks))
        self._error = _abi.Error()
        self.layers: Layers = {}
        self.timeout = 0
        least = _abi.Config(dtype=_abi.DTYPES[torch.float32], experts=1, top_k=1, hidden=1, replicas=1)
        self._base = self.make(self.library.serry_ep_new, backend.handle, least)
        self.steps: Steps = _native.load().Steps(self, backend, self._base, ctypes.addressof(self._error))
        self.call(self.library.serry_ep_set_allocator, self._base, _native.load().allocator())

    def prepare(self, device: torch.device) -> None:
        """Loads the kernels on a GPU, and reserves gpu_bytes there unless that has been tried. A step reports if the GPU cannot be used."""
        wanted, self._unreserved = self._unreserved, 0
        if self.library.serry_ep_reserve_gpu(self._base, device.index, wanted, self._error) and wanted:
            why = self._error.text.decode(errors="replace")
            text = f"serry.ep: cannot reserve the buffer's {wanted} bytes on {device}, so steps will allocate what they need: {why}"
            warnings.warn(text, RuntimeWarning, stacklevel=2)

    def call(self, function: Any, *arguments: Any) -> None:
        """Calls a function of the library, and raises its error."""
        if function(*arguments, self._error):
            raise self._exception()

    def _exception(self) -> Exception:
        error = exception(self._error, self.settings.policy == _abi.RERUN)
        if isinstance(error, RankLost | Evicted) and not isinstance(error, Rerun):
            report(error)
        return error

    def make(self, function: Any, *arguments: Any) -> int:
        """Calls a function whose result is a handle."""
        made = ctypes.c_uint64()
        self.call(function, *arguments, made)
        return made.value

    def fetch(self, tensor: torch.Tensor) -> torch.Tensor:
        """Is tensor.cpu() for a contiguous tensor, but leaves the world if the GPU has failed or its stream does not finish."""
        if tensor.is_cpu:
            return tensor
        _checks.not_capturing(tensor)
        host, stream = torch.empty_like(tensor, device="cpu"), _native.load().stream_of(tensor.device)
        self.call(self.library.serry_gpu_fetch, self.backend.handle, pointer(host), pointer(tensor), tensor.nbytes, stream)
        return host

    def _make_layer(self, shape: bytes) -> tuple[int, int] | str:
        """Adds an entry to layers for the steps, and returns it, or else why there can be none."""
        config, s, info = _abi.Config.from_buffer_copy(shape), self.settings, _abi.Info()
        config.policy, config.quiet, config.replicas = s.policy, s.quiet, s.replicas
        config.placement, config.places = pointer(s.placement), 0 if s.placement is None else s.placement.numel()
        config.renormalise &= s.renormalise
        if config.gpu and self._unreserved:
            self.prepare(torch.device("cuda", config.gpu - 1))
        try:
            layer = self.derive(config) if self.derive else self.make(self.library.serry_ep_derive, self.handle, config)
        except ValueError as error:
            return reason(error)
        self.call(self.library.serry_ep_describe, layer, info, None, 0)
        return self.layers.setdefault(shape, (layer, info.local_experts))

    def layer(self, experts: int, layout: int = _abi.BY_EXPERT, top_k: int = 1) -> int:
        """Returns a serry_ep with so many experts. It raises ValueError if there can be none."""
        return self.steps.layer(layout, experts, top_k)

    def has_replicas(self) -> bool:
        if self.derive is not None or self.settings.placement is None:
            return self.derive is not None or self.settings.replicas > 1
        held = [e for slots in self.settings.placement.view(self.backend.ranks, -1).tolist() for e in set(slots) - {-1}]
        return len(set(held)) < len(held)

    def configure(self, settings: Settings) -> None:
        """Changes the settings of the steps that start from now on."""
        self.forget(self.layers)
        self.settings = settings

    def forget(self, layers: Layers) -> None:
        while layers:
            self.call(self.library.serry_ep_close, layers.popitem()[1][0])

    @property
    def handle(self) -> int:
        if not self._base:
            raise DistBackendError("serry.ep: the buffer was destroyed, by destroy() or because its Repair was closed or dropped")
        return self._base

    def attach(self, state: bytes) -> None:
        """Sets what a replacement gets from :meth:`attached`."""
        self.call(self.library.serry_ep_attach, self._base, state, len(state))

    def attached(self) -> bytes:
        size = ctypes.c_uint32()
        self.call(self.library.serry_ep_attached, self._base, None, size)
        state = ctypes.create_string_buffer(size.value)
        self.call(self.library.serry_ep_attached, self._base, state, size)
        return state.raw

    def set_timeout(self, nanoseconds: int) -> None:
        if nanoseconds != self.timeout:
            self.call(self.library.serry_ep_set_timeout, self._base, nanoseconds)
            self.timeout = nanoseconds
            if self.link is not None:
                self.link.set_timeout(nanoseconds)

    def unlink(self) -> None:
        link, self.link = self.link, None
        if link is not None:
            link.close()

    def info(self) -> _abi.Info:
        info = _abi.Info()
        self.call(self.library.serry_ep_describe, self._base, info, None, 0)
        return info

    def local_experts(self, experts: int) -> list[int]:
        info, ids = _abi.Info(), (ctypes.c_int32 * experts)()
        self.call(self.library.serry_ep_describe, self.layer(experts), info, ids, experts)
        return ids[: info.local_experts]

    def _place(self) -> tuple[Group, int]:
        """Returns that of the next step."""
        return self.group._replace(size=int(self.backend.ranks)), self.steps.sequence()

    def empty_step(self, experts: int) -> Step:
        """Runs a dispatch without tokens, which fails unless all ranks have the same number of experts and the same settings."""
        return self.steps.dispatch(_native.load().Batch(), experts, True, b"", None)[0]

    def agreed_ranks(self, experts: int) -> tuple[int, int]:
        """Gives all survivors the same ranks, as bits, and epoch after a failed step, which has no result."""
        step = self.empty_step(experts)
        step.combine("x", torch.empty((0, 1), dtype=torch.float32, device="cpu"), None, False, False, ())
        return step.combined_from, step.epoch

    def refuse(self, why: BaseException | str) -> NoReturn:
        """Takes the place of a dispatch: the step fails on all ranks."""
        self.steps.dispatch(_native.load().Batch.refused(c_text(why), False), 0, True, b"", None)
        raise AssertionError("a refused dispatch has returned")

    def close(self) -> None:
        """Leaves the buffer without waiting for the other ranks. Steps in flight end with an error."""
        if not self._base:
            return
        base, self._base = self._base, 0
        try:
            self.unlink()
            self.configure(Settings())
            self.call(self.library.serry_ep_close, base)
        finally:
            self.steps.closed()
            if self.own_world:
                self.backend.shutdown()

    def drop(self) -> None:
        """Is close for a finalizer. The end of the process needs none, and a forked child must leave its parent's buffer alone."""
        if not self._base or sys.is_finalizing() or os.getpid() != self._pid:
            return
        if _graphs.thread_is_capturing():  # freeing memory waits for the GPU, which would invalidate the capture
            _native.load().dropped_in_capture.append(self)  # the next dispatch of any buffer closes it
            return
        with contextlib.suppress(DistBackendError):
            self.close()

    __del__ = drop
