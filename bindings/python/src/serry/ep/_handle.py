"""The routing of one dispatch, and the exchanges that follow it."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NoReturn

import torch

from .._native import load
from .._tracing import public
from ..errors import Code, Failure, RankLost, ranks_of
from . import _abi, _checks, _tables
from ._channel import Channel
from ._errors import Reason, Rerun, StepFailed, c_text
from ._outcome import Reports

if TYPE_CHECKING:
    from .._torch import Batch, Step

Received = tuple["Step", Any, Any, Any, Any]
"""What Steps.dispatch returns."""


@public("serry.ep.Handle")
class Handle(Reports):
    """What a dispatch returns for its combine, and for dispatches with the same routing.

    It stays valid until the active ranks or the placement change, but "drop" and "renormalise" tolerate lost ranks: their rows become
    padding. The rows of the received tensor count as one dimension here. Indexing gives the elements of DeepEP's tuple.
    """

    __slots__ = ("__dict__", "__weakref__", "_link")  # _without_link shares all that is in __dict__

    _worst_rows = 0
    _has_lost_rows = False
    _renumbering = b""
    _counts: list[int]  # of dispatch, before they are aligned
    _fields: tuple[Any, ...] | None = None
    _local_choices: torch.Tensor | None = None  # bool [rows, top_k], if there is one row for each token
    _first: Step
    _step: Step  # that of the last dispatch
    _link: torch.Tensor | None  # ties the backward pass of the dispatch to that of the combine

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
        return _abi.upload(self._step.device, self._step.ids().long())[0]

    @property
    def source_rank(self) -> torch.Tensor:
        """int32 [rows], once the rows have arrived: the rank that sent each row; -1 for padding."""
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
        step = self._first
        if self._fields is None and step.layout == _abi.PADDED:
            self._fields = step.fields(0, 0)
            fill_tables(step, self._fields[0], self._fields[1], range(step.ranks))
        elif self._fields is None:
            origins, matrix = step.origins(True), torch.zeros((step.ranks, step.ranks), dtype=torch.int32, device="cpu")
            matrix[:, step.channel.backend.rank()] = _tables.rank_prefix(origins[0], step.ranks)
            matrix, source_token = _abi.upload(step.device, matrix, origins[1].clone())
            self._fields = matrix, None, None, source_token, None, None
        return self._fields[index]

    @property
    def _choice(self) -> torch.Tensor | None:
        """int32 [rows], if there is one for each token and expert: which of its token's choices a row is; -1 for padding."""
        return None if self._step.layout == _abi.PER_RANK else self._origin(2)

    def _origin(self, which: int) -> torch.Tensor:
        return _abi.upload(self._step.device, self._step.origins(False)[which])[0]

    def _padding(self) -> torch.Tensor | None:
        """Returns bool [rows], true for padding, if the layout has any."""
        step = self._step
        return self._origin(0) < 0 if step.shape.align > 1 or step.layout == _abi.PADDED or self._has_lost_rows else None

    def _restart(self, batch: Batch) -> Received:
        """Runs another dispatch with this routing."""
        first = self._first
        got: Received = first.channel.steps.dispatch(batch, first.shape.experts, True, b"", first)
        self._has_lost_rows |= got[0].has_lost_rows
        return got

    def _send(self, x: torch.Tensor, extra: torch.Tensor | None = None) -> tuple[torch.Tensor, Any]:
        """Dispatches [tokens, n] and float32 [tokens, top_k] with this routing, without a combine. Padding is not initialised."""
        try:
            x = _checks.plain("the gradient", x)
            extra = None if extra is None else _checks.plain("topk_weights", extra)
        except ValueError as error:
            self._first.channel.refuse(error)
        step, received, _, extras, _ = self._restart(load().Batch.again(self._first, None, x, None, None, extra, True, False))
        step.channel.steps.skip_all()
        return received, extras

    def _sum(self, y: torch.Tensor) -> tuple[torch.Tensor, Step]:
        """Combines [rows, n] with this routing and without weights, in a step of its own."""
        step = self._restart(load().Batch.again(self._first, None, y, None, None, None, True, True))[0]
        return step.combine("x", y.detach().flatten(end_dim=-2), None, False, False, ()), step

    def _sum_in_same_call(self, y: torch.Tensor) -> torch.Tensor:
        """Is _sum for the second exchange of one combine. Its routing was valid a moment ago, so only a loss can have made it stale."""
        try:
            return self._sum(y)[0]
        except StepFailed as error:
            if error.reason != Reason.STALE_ROUTING:
                raise
        channel = self._step.channel
        active, epoch = channel.agreed_ranks(self._step.shape.experts)
        lost = ranks_of(self._combined().combined_from & ~active)
        text, kind = "serry.ep: a rank was lost during the combine", Rerun if channel.settings.policy == _abi.RERUN else RankLost
        raise kind(text, Failure(Code.RANK_LOST, text, lost, epoch))


def handle_of(step: Step) -> Handle:
    handle = Handle()
    handle._first = handle._step = handle._outcome = step
    handle._link = None
    return handle


def fill_tables(step: Step, src_info: torch.Tensor, layout_range: torch.Tensor, members: Sequence[int]) -> None:
    """Fills those of Step.fields when the rows arrive, which may be now. members has the caller's number for each rank of the step."""

    def fill(origins: torch.Tensor) -> None:
        ranges = torch.zeros(layout_range.shape, dtype=torch.int64, device="cpu")
        ranges[:, list(members)] = _tables.layout_range(origins, len(ranges), len(members))
        with torch.inference_mode():  # they may have been made in that mode
            src_info.copy_(origins[1].view(src_info.shape))
            layout_range.copy_(ranges)

    step.when_arrived(fill, True)


def mistake(channel: Channel, handle: Any, padded: bool) -> str | None:
    """Returns why a handle does not come from the right kind of dispatch on this channel."""
    if getattr(handle, "captured", False):
        return "handle comes from a dispatch in a CUDA graph, so its combine must be captured too"
    if not isinstance(handle, Handle):
        return f"handle must come from a dispatch, but is {'None' if handle is None else 'a ' + type(handle).__name__}"
    if handle._step.channel is not channel:
        return "handle must come from a dispatch of this buffer, but belongs to another buffer"
    if (handle._step.layout == _abi.PADDED) != padded:
        return f"handle must come from {'low_latency_dispatch' if padded else 'dispatch'}"
    return None


def refuse_combine(channel: Channel, why: BaseException | str) -> NoReturn:
    """Takes the place of a combine whose step is not known: the oldest step fails, whether the others combine or skip it."""
    channel.steps.refuse_any(c_text(why))


def step_of(channel: Channel, handle: Any, padded: bool) -> Step:
    """Returns the step that a combine with this handle belongs to."""
    if why := mistake(channel, handle, padded):
        refuse_combine(channel, why)
    step: Step = handle._step
    return step
