"""The routing of one dispatch, and the exchanges that follow it."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch

from .._tracing import public
from ..errors import Code, Failure, RankLost, ranks_of
from . import _abi, _checks, _tables
from ._abi import Owned, pointer
from ._channel import Channel
from ._errors import Reason, Rerun, StepFailed, reason
from ._outcome import Outcome, Reports
from ._shape import Shape
from ._step import State, Step

_STALE = "handle is stale: its step is over, and a later dispatch is waiting for its combine"


@public("serry.ep.Handle")
class Handle(Reports):
    """What a dispatch returns for its combine, and for dispatches with the same routing.

    It stays valid until the active ranks or the placement change, but "drop" and "renormalise" tolerate lost ranks: their rows become
    padding. The rows of the received tensor count as one dimension here. Indexing gives the elements of DeepEP's tuple, if it is
    first done before the combine.
    """

    __slots__ = ("__dict__", "__weakref__", "_link")  # _without_link shares all that is in __dict__

    def __init__(self, channel: Channel, step: Step, ids: torch.Tensor, layer: int = 0) -> None:
        self._channel, self._step = channel, step
        self._layer = layer  # serry_ep_batch.layer
        # The caller may change its tensor, and bytes are cheaper to copy and compare than a tensor. Ids on a GPU are a copy already.
        self._ids = _abi.contents(ids) if ids.is_cpu else ids
        self._rows: tuple[int, ...] = ()  # the shape of the received tensor without its last dimension
        self._worst_rows = 0
        self._routing: Owned | None = None
        self._first = step.rows  # only its set of ranks outlasts the step
        self._has_lost_rows = False
        self._counts: list[int] = []  # of dispatch, before they are aligned
        self._on_arrival: list[Callable[[], None]] = []
        self._fields: tuple[Any, ...] | None = None
        self._origins: torch.Tensor | None = None  # [3, rows]; copied on demand, because that would slow a padded step down
        self._local_choices: torch.Tensor | None = None  # bool [rows, top_k], if there is one row for each token
        self._link: torch.Tensor | None = None  # ties the backward pass of the dispatch to that of the combine

    def _without_link(self) -> Handle:
        """Returns a view of this handle for the node that _link refers to, so that the two form no cycle."""
        view = object.__new__(Handle)
        view.__dict__, view._link = self.__dict__, None
        return view

    @functools.cached_property
    def topk_idx(self) -> torch.Tensor:
        """A copy of the expert ids that were dispatched."""
        return self._sent_ids()

    def _sent_ids(self) -> torch.Tensor:
        if not isinstance(self._ids, bytes):
            return self._ids.clone()
        step = self._step
        ids = torch.empty((step.tokens, step.shape.top_k), dtype=torch.int64, device="cpu")
        return _abi.copy(ids, self._ids).to(step.shape.device)

    @property
    def source_rank(self) -> torch.Tensor:
        """int32 [rows], between the arrival of the rows and the combine: the rank that sent each row; -1 for padding."""
        return self._origin(0).clone()

    @property
    def source_token(self) -> torch.Tensor:
        """int32 [rows], likewise: the index of each row's token on that rank."""
        return self._origin(1).clone()

    def __getitem__(self, index: Any) -> Any:
        """Returns an element of DeepEP's handle.

        That is (src_info, layout_range, num_max_dispatch_tokens_per_rank, hidden, num_experts) for low_latency_dispatch, whose hook
        fills the tensors. For dispatch it is (rank_prefix_matrix, None, None, source_token, None, None), and only this rank's
        column of the matrix is filled.
        """
        if self._fields is None:
            self._fields = self._padded_fields() if self._step.shape.layout == _abi.PADDED else self._flat_fields()
        return self._fields[index]

    def _flat_fields(self) -> tuple[Any, ...]:
        backend, device = self._channel.backend, self._step.shape.device
        matrix = torch.zeros((backend.ranks, backend.ranks), dtype=torch.int32, device="cpu")
        origins = self._describe(self._step)
        matrix[:, backend.rank()] = _tables.rank_prefix(origins[0], backend.ranks)
        matrix, source_token = _abi.upload(device, matrix, origins[1].clone())
        return matrix, None, None, source_token, None, None

    def _padded_fields(self) -> tuple[Any, ...]:
        shape, (local, block) = self._step.shape, self._rows or (0, 0)
        src_info = torch.empty((local, block), dtype=torch.int32, device=shape.device)
        layout_range = torch.zeros((local, self._channel.backend.ranks), dtype=torch.int64, device=shape.device)
        self._when_arrived(lambda: self._fill(src_info, layout_range, range(layout_range.shape[1])))
        return src_info, layout_range, shape.max_tokens, shape.hidden, shape.experts

    def _fill(self, src_info: torch.Tensor, layout_range: torch.Tensor, members: Sequence[int]) -> None:
        """members has the column of layout_range for each rank of the step."""
        origins, ranges = self._describe(self._step), torch.zeros(layout_range.shape, dtype=torch.int64, device="cpu")
        ranges[:, list(members)] = _tables.layout_range(origins, len(ranges), len(members))
        src_info.copy_(origins[1].view(src_info.shape))
        layout_range.copy_(ranges)

    @property
    def _choice(self) -> torch.Tensor | None:
        """int32 [rows], if there is one for each token and expert: which of its token's choices a row is; -1 for padding."""
        return None if self._step.shape.layout == _abi.PER_RANK else self._origin(2)

    def _origin(self, which: int) -> torch.Tensor:
        return _abi.upload(self._step.shape.device, self._describe(self._step)[which])[0]

    def _describe(self, step: Step) -> torch.Tensor:
        if self._origins is None:
            if step.state not in (State.RECEIVED, State.COMBINING):
                raise RuntimeError("serry.ep: read the sources of the rows after their hook has been called, and before their combine")
            rows = step.rows
            self._origins = torch.empty((3, rows.rows), dtype=torch.int32, device="cpu")
            for target, address in zip(self._origins, (rows.source, rows.token, rows.choice), strict=True):
                _abi.copy(target, address)
        return self._origins

    def _receive(self) -> _abi.Rows:
        """Waits for the rows of the first dispatch, and notes where they came from."""
        step = self._step
        waiting, self._on_arrival = self._on_arrival, []  # they refer to this handle, also after an error
        step.receive()
        rows = step.rows
        self._routing, self._rows = step.routing(), self._rows or (rows.rows,)
        while waiting:
            waiting.pop()()
        return rows

    def _when_arrived(self, f: Callable[[], None]) -> None:
        """Calls f when the rows of the first dispatch have arrived, which may be now."""
        if self._step.arrived:
            f()
        else:
            self._on_arrival.append(f)

    def _padding(self) -> torch.Tensor | None:
        """Returns bool [rows], true for padding, if the layout has any."""
        shape = self._step.shape
        return self._origin(0) < 0 if shape.align > 1 or shape.layout == _abi.PADDED or self._has_lost_rows else None

    def _restart(self, shape: Shape, **pointers: Any) -> Step:
        """Runs another dispatch with this routing."""
        assert self._routing is not None
        batch = _abi.Batch(tokens=self._step.tokens, routing=self._routing.value, layer=self._layer, **pointers)
        step = self._channel.start(shape, batch)
        step.receive()
        if step.rows.rows != math.prod(self._rows):
            why = f"handle is stale: it is for {math.prod(self._rows)} rows, but the handles of the other ranks give {step.rows.rows}"
            self._channel.retire(before=step)
            step.fail(why)
        if bytes(step.rows.active) != bytes(self._first.active):
            self._has_lost_rows, self._origins = True, None
            self._describe(step)
        return step

    def _shape_of(self, rows: torch.Tensor) -> Shape:
        return self._step.shape._replace(
            dtype=rows.dtype, hidden=rows.shape[-1], fp8=0, extra_bytes=0, renormalise=False, combine_only=False, quantised=None
        )

    def _send(self, x: torch.Tensor, extra: torch.Tensor | None = None) -> tuple[torch.Tensor, torch.Tensor]:
        """Dispatches [tokens, n] and float32 [tokens, top_k] with this routing, without a combine. Padding is not initialised."""
        x, shape = x.contiguous(), self._shape_of(x)
        shape = shape._replace(extra_bytes=0 if extra is None else 4 * shape.top_k)
        step = self._restart(shape, x=pointer(x), extra=pointer(extra))
        self._describe(step)
        rows = step.rows
        owner = step.keep(rows.x)
        received = _abi.view(rows.x, x.dtype, (rows.rows, shape.hidden), owner, shape.device)
        extras = _abi.view(rows.extra, torch.float32, (rows.rows, shape.extra_bytes // 4), owner, shape.device)
        self._channel.retire()
        return received, extras

    def _sum(self, y: torch.Tensor) -> tuple[torch.Tensor, Outcome]:
        """Combines [rows, n] with this routing and without weights, in a step of its own."""
        y, shape = y.contiguous(), self._shape_of(y)._replace(combine_only=True)
        step = self._restart(shape)
        out = self._channel.sums.empty(step.tokens, shape.hidden, y.dtype, shape.device)
        step.combine(y, self._ones(), sums=out)
        return out, step.result(out)

    def _sum_in_same_call(self, y: torch.Tensor) -> torch.Tensor:
        """Is _sum for the second exchange of one combine. Its routing was valid a moment ago, so only a loss can have made it stale."""
        try:
            return self._sum(y)[0]
        except StepFailed as error:
            if error.reason != Reason.STALE_ROUTING:
                raise
        agreed = self._channel.agreed_ranks(self._step.shape.experts)
        lost = ranks_of(_abi.mask(self._combined().result.active) & ~_abi.mask(agreed.active))
        text, kind = "serry.ep: a rank was lost during the combine", Rerun if self._channel.settings.policy == _abi.RERUN else RankLost
        raise kind(text, Failure(Code.RANK_LOST, text, lost, agreed.epoch))

    def _ones(self) -> torch.Tensor | None:
        """Returns the weights of a plain sum."""
        step = self._step
        return (
            None if step.shape.layout == _abi.PER_RANK else torch.ones((step.tokens, step.shape.top_k), dtype=torch.float32, device="cpu")
        )

    def _combining_step(self) -> Step:
        """Returns the step of the last dispatch, or a new one without rows if that has had its combine or was ended without."""
        step = self._step
        if step.state != State.RECEIVED:
            self._step = self._restart(step.shape._replace(fp8=0, extra_bytes=0, combine_only=True, quantised=None))
        return self._step


def start(channel: Channel, shape: Shape, ids: torch.Tensor, layer: int, **pointers: Any) -> Handle:
    """Starts a dispatch. pointers are the other fields of serry_ep_batch."""
    if shape.layout == _abi.PADDED:  # its handle keeps the ids on the host, so that it holds no GPU memory for them
        ids = channel.fetch(ids)
    elif not ids.is_cpu:  # the library fetches them in a wait that it needs anyway, which also covers this copy for the handle
        _checks.not_capturing(ids)
        ids = ids.clone()
    batch = _abi.Batch(tokens=ids.shape[0], experts64=pointer(ids), layer=layer, **pointers)
    return Handle(channel, channel.start(shape, batch), ids, layer)


def owned(channel: Channel, handle: Any, padded: bool) -> Handle:
    """Checks that a handle comes from the right kind of dispatch on this channel."""
    if getattr(handle, "captured", False):
        raise ValueError("handle comes from a dispatch in a CUDA graph, so its combine must be captured too")
    if not isinstance(handle, Handle):
        raise ValueError(f"handle must come from a dispatch, but is {'None' if handle is None else 'a ' + type(handle).__name__}")
    if handle._channel is not channel:
        raise ValueError("handle must come from a dispatch of this buffer, but belongs to another buffer")
    if (handle._step.shape.layout == _abi.PADDED) != padded:
        raise ValueError(f"handle must come from {'low_latency_dispatch' if padded else 'dispatch'}")
    return handle


def before_combine(channel: Channel, handle: Any, padded: bool) -> Handle:
    """Checks a handle, and waits for its rows if their hook was not called."""
    try:
        checked = owned(channel, handle, padded)
        step = checked._step
        if step.error is not None and channel.uncombined():
            raise ValueError(_STALE)
    except ValueError as error:
        channel.refuse_combine(reason(error))
    step.complete()
    if step.combined:  # a rank that combines a later step instead would wait for this one, and this one for that rank
        channel.retire(why=_STALE.encode())
    return checked
