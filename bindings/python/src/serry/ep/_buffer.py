"""The public calls: they check their arguments, run a step on the channel, and give the results DeepEP's shapes."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

import torch

from .. import _graphs
from .._native import load
from .._tracing import in_span, public
from . import _abi, _autograd, _checks, _eager, _lane_steps, _low_latency, _padded, _replay, _rows, _worst_case
from ._abi import pointer
from ._base import BufferBase
from ._errors import Rerun, StepFailed, c_text, is_interrupt, reason
from ._handle import Handle, Received, handle_of, mistake, step_of
from ._kernels import Config, EventOverlap, event_after, wait_for
from ._lane_steps import LaneHandle
from ._lanes import Unsupported
from ._padded import Hook

if TYPE_CHECKING:
    from .._torch import Batch

Tokens: TypeAlias = torch.Tensor | tuple[torch.Tensor, torch.Tensor]
"""Rows, or rows of a one-byte type with their scales."""


@public("serry.ep.Buffer")
class Buffer(BufferBase):
    """Dispatch and combine over a process group. All ranks make the same calls in the same order, from one thread at a time.

    Bad input on one rank raises :class:`StepFailed` on all, and the next step works. The arguments that tune DeepEP's kernels or
    choose its streams are accepted without effect.

    Args:
        group: a process group of any backend; None is the default one. Only a group of the backend serry admits replacements.
        num_nvl_bytes: GPU memory to reserve for the rows that other ranks read. If it does not fit, the buffer warns and goes on. Steps
            that need more allocate it.
        num_rdma_bytes: is added to num_nvl_bytes. With SERRY_EP_KERNELS it is the memory for steps in kernels instead.
        on_failure: what happens to a step in which a rank is lost. "fail" raises :class:`serry.RankLost`. "rerun" raises
            :class:`Rerun`, on which :meth:`run` repeats the step. "drop" finishes without the rank's experts, and "renormalise" also
            scales the other weights of their tokens to the same sum.
        strict: fail a step that needs an expert without a live replica, instead of leaving the expert out. For "fail" and "rerun".
            By default a buffer is strict if its group stops after a loss.
        num_experts: for the calls that do not get it.
        replicas: on how many ranks each expert is, if there is no placement.
        placement: the expert in each slot of each rank, [ranks, slots] or flat as EPLB gives it; -1 is an empty slot.
        device: the only device on which x is accepted. By default each step runs where its x is. The GPU path has not run on a GPU.
        stream: what get_comm_stream returns. Steps follow the current stream.
    """

    _column_major_scales = False
    """low_latency_dispatch gives its scales the layout that DeepGEMM wants, as DeepEP does."""

    # One row for each token and rank, or for each token and expert.

    def get_dispatch_layout(
        self,
        topk_idx: torch.Tensor,
        num_experts: int | None = None,
        previous_event: EventOverlap | None = None,
        async_finish: bool = False,
        allocate_on_comm_stream: bool = False,
    ) -> tuple[torch.Tensor, None, torch.Tensor, torch.Tensor, EventOverlap]:
        """Says where the tokens will go. It waits for no rank, unless its input is bad: that fails the others' next dispatch.

        Returns:
            num_tokens_per_rank (int32 [ranks]), None, num_tokens_per_expert (int32 [experts]), is_token_in_rank (bool [tokens, ranks])
            and an event.
        """
        _checks.not_capturing(topk_idx)
        wait_for(previous_event)
        try:
            ids, experts = self._channel.fetch(_checks.topk_idx(topk_idx, "tokens", self._only_on)), self._experts(num_experts)
            per_rank, per_expert = (_abi.on_host((n,), torch.int32, topk_idx.device) for n in (self.group_size, experts))
            in_rank = _abi.on_host((len(ids), self.group_size), torch.bool, topk_idx.device)
            layer = self._channel.layer(experts, _abi.PER_RANK, ids.shape[1])
            try:
                self._channel.call(
                    self._channel.library.serry_ep_count, layer, len(ids), *map(pointer, (ids, per_rank, per_expert, in_rank))
                )
            except ValueError as error:
                raise ValueError(f"topk_idx is out of range: {reason(error)}") from None
        except ValueError as error:
            self._refuse(error)
        per_rank, per_expert, in_rank = _abi.upload(topk_idx.device, per_rank, per_expert, in_rank)
        return per_rank, None, per_expert, in_rank, event_after(in_rank)

    def dispatch(
        self,
        x: Tokens,
        handle: Handle | None = None,
        num_tokens_per_rank: torch.Tensor | None = None,
        num_tokens_per_rdma_rank: torch.Tensor | None = None,
        is_token_in_rank: torch.Tensor | None = None,
        num_tokens_per_expert: torch.Tensor | None = None,
        topk_idx: torch.Tensor | None = None,
        topk_weights: torch.Tensor | None = None,
        expert_alignment: int = 1,
        num_worst_tokens: int = 0,
        config: Config | None = None,
        previous_event: EventOverlap | None = None,
        async_finish: bool = False,
        allocate_on_comm_stream: bool = False,
        *,
        num_experts: int | None = None,
        do_expand: bool = False,
        layer: int | None = None,
    ) -> tuple[Tokens, torch.Tensor | None, torch.Tensor | None, list[int] | None, Handle, EventOverlap]:
        """Sends each token once to each rank that computes any of its experts. Rows arrive in the order (source rank, token).

        Args:
            x: [tokens, hidden]. Rows of a one-byte type may come in a pair with scales, [tokens, ...] of any type.
            handle: of an earlier dispatch, in place of topk_idx: the rows arrive in the same order as then.
            topk_idx: [tokens, top_k]; -1 is no expert. Without it, is_token_in_rank says where the tokens go, and the
                counts are the sums of the ranks' num_tokens_per_expert, or None without that.
            num_worst_tokens: if not 0, the outputs are padded to so many rows.
            do_expand: give one row for each token and expert, grouped by expert and padded with zeros to expert_alignment.
            layer: as in :meth:`run`. The handle keeps it for its later dispatches.

        Returns:
            The rows; their experts as indexes into :meth:`local_experts`, with -1 for those of other ranks (None with do_expand);
            their weights ([rows] with do_expand); the number of rows for each local expert, rounded up to expert_alignment; the
            handle; and an event. With a handle, the experts and the counts are None.
        """
        wait_for(previous_event)
        if _graphs.capturing(x):
            if handle is not None or topk_idx is None or not num_worst_tokens or self._channel.derive:
                raise RuntimeError(_graphs.NOT_A_BREAK)
            experts = self._experts(num_experts if num_experts or num_tokens_per_expert is None else len(num_tokens_per_expert))
            options = {"num_experts": experts, "expert_alignment": expert_alignment, "do_expand": do_expand}
            run = functools.partial(self._replay_without_blocks, layer=layer, **options)
            received, ids, weights, cell, event = _worst_case.dispatch(run, x, topk_idx, topk_weights, num_worst_tokens, do_expand)
            return received, ids, weights, [], cell, event
        if handle is not None:
            return self._dispatch_again(x, handle, topk_idx, topk_weights, layer)
        try:
            rows, scales = _checks.tokens(x, on=self._only_on)
            on = rows.device
            if num_experts is None and num_tokens_per_expert is not None:
                num_experts = len(_checks.tensor("num_tokens_per_expert", num_tokens_per_expert, _checks.IDS, "experts"))
            experts, announced = self._experts(num_experts), None
            by_rank = topk_idx is None and is_token_in_rank is not None and not do_expand
            ids = self._one_expert_per_rank(is_token_in_rank, rows, experts) if by_rank else _checks.topk_idx(topk_idx, len(rows), on)
            weights = None if topk_weights is None else _checks.weights(topk_weights, *ids.shape, on=on)
            align, worst = (
                _checks.number("expert_alignment", expert_alignment, 1, 1 << 20),
                _checks.number("num_worst_tokens", num_worst_tokens, 0),
            )
            if do_expand and self._renormalise:
                raise ValueError('do_expand does not work with on_failure="renormalise": use run, which weights the rows at their source')
            if by_rank and num_tokens_per_expert is not None:  # travels with the rows, so that both come from the same ranks
                announced = _checks.tensor("num_tokens_per_expert", num_tokens_per_expert, _checks.IDS, experts)
                announced = announced.int().to(on).repeat(len(rows), 1)
            layout = (_abi.BY_EXPERT, align) if do_expand else (_abi.PER_RANK, 0)
            batch = load().Batch.flat(*layout, ids, layer, rows, scales, weights, announced)
        except ValueError as error:
            self._refuse(error)
        step, received, _, extra, _ = got = self._channel.steps.dispatch(batch, experts, True, b"", None)
        if 0 < worst < len(received):
            step.refuse(f"num_worst_tokens is {worst}, but {len(received)} rows have arrived")
        handle = handle_of(step)
        handle._worst_rows = worst
        handle._counts = step.counts(0) if announced is None else _rows.announced_counts(handle, extra, self.local_experts(experts))
        counts = [] if worst else None if by_rank and announced is None else [-(-n // align) * align for n in handle._counts]
        received, local_ids, row_weights = self._received(handle, got, rows, weights)
        return received, None if by_rank else local_ids, row_weights, counts, handle, event_after(ids)

    def _received(
        self, handle: Handle, got: Received, rows: torch.Tensor, weights: torch.Tensor | None
    ) -> tuple[Tokens, torch.Tensor | None, torch.Tensor | None]:
        """Returns the rows, the local expert ids and the weights that the handle's last dispatch has received."""
        _, received, scales, extra, _ = got
        _rows.zero_padding(handle, received, scales)
        local_ids, row_weights = _rows.choices(handle, extra, weights is not None)
        if rows.itemsize > 1 and _autograd.wanted(rows, weights):
            handle._local_choices = None if local_ids is None else local_ids >= 0
            received, row_weights = _autograd.dispatched(handle, rows, weights, received, row_weights)
        worst = handle._worst_rows
        padded = _rows.pair(_rows.pad(received, worst), _rows.pad(scales, worst))
        return padded, _rows.pad(local_ids, worst, -1), _rows.pad(row_weights, worst)

    def _one_expert_per_rank(self, is_token_in_rank: Any, rows: torch.Tensor, experts: int) -> torch.Tensor:
        """Returns expert ids that send each token to the given ranks."""
        wanted = _checks.tensor("is_token_in_rank", is_token_in_rank, (torch.bool,), len(rows), self.group_size, on=rows.device)
        settings = self._channel.settings
        if settings.placement is not None or settings.replicas > 1 or experts < self.group_size:
            raise ValueError("topk_idx is needed: is_token_in_rank alone works only if every rank has experts and none is replicated")
        return torch.where(
            wanted, (torch.arange(self.group_size, device=rows.device) * experts + self.group_size - 1) // self.group_size, -1
        )

    def _dispatch_again(
        self, x: Tokens, handle: Handle, topk_idx: Any, topk_weights: Any, layer: Any
    ) -> tuple[Tokens, None, torch.Tensor | None, None, Handle, EventOverlap]:
        try:
            if topk_idx is not None:
                raise ValueError("topk_idx must be None if handle is given")
            if why := mistake(self._channel, handle, padded=False):
                raise ValueError(why)
            old = handle._step
            rows, scales = _checks.tokens(x, old.tokens, old.device)
            weights = None if topk_weights is None else _checks.weights(topk_weights, len(rows), old.shape.top_k, on=old.device)
            self._experts(old.shape.experts)
            batch = load().Batch.again(old, layer, rows, scales, weights, None, False, False)
        except ValueError as error:
            self._refuse(error)
        got = handle._restart(batch)
        handle._step = got[0]
        received, _, row_weights = self._received(handle, got, rows, weights)
        return received, None, row_weights, None, handle, event_after(rows)

    def combine(
        self,
        x: torch.Tensor,
        handle: Handle,
        topk_weights: torch.Tensor | None = None,
        bias: torch.Tensor | tuple[torch.Tensor, torch.Tensor] | None = None,
        config: Config | None = None,
        previous_event: EventOverlap | None = None,
        async_finish: bool = False,
        allocate_on_comm_stream: bool = False,
    ) -> tuple[torch.Tensor, torch.Tensor | None, EventOverlap]:
        """Adds the rows of each token at its source, in float32 and without weights: the caller has applied them.

        Args:
            x: one row for each received row, of any width and type that all ranks share. If it is the received tensor itself, it is
                not copied.
            topk_weights: [rows, n], to be summed in the same way. With do_expand also [rows], which gives [tokens, top_k].
            bias: one or two tensors like the result, with which the sums start.

        Returns:
            [tokens, hidden], the summed topk_weights or None, and an event.
        """
        wait_for(previous_event)
        if _graphs.capturing(x):
            return *_worst_case.combine(functools.partial(Buffer.combine, self), x, handle, topk_weights, bias), EventOverlap()
        step = step_of(self._channel, handle, padded=False)
        count, on, weights = step.row_shape[0], step.device, None
        try:
            rows = _checks.results("x", x, (handle._worst_rows or count,), on)
            if topk_weights is not None:
                weights = self._row_weights(topk_weights, handle, len(rows))
            biases = [] if bias is None else _checks.biases(bias, step.tokens, rows)
        except ValueError as error:
            step.refuse(c_text(error))
        rows = rows[:count] if handle._worst_rows else rows
        out, handle._outcome = step.combine("x", rows, None, handle._link is not None, False, biases), step
        if step.differentiated or step.marked and torch.is_grad_enabled():
            out = _autograd.summed(handle, rows if step.differentiated else rows.detach().requires_grad_(), out)
        if _autograd.wanted(*biases):
            out = _autograd.biased(out, biases)
        summed = None if weights is None else handle._sum_in_same_call(weights)
        if _autograd.wanted(weights):
            summed = _autograd.summed(handle, weights, summed)
        return out, summed, event_after(out)

    def _row_weights(self, value: Any, handle: Handle, rows: int) -> torch.Tensor:
        """Returns the topk_weights of combine as float32 [received rows, n]."""
        step, count = handle._step, handle._step.row_shape[0]
        if step.layout == _abi.BY_EXPERT and isinstance(value, torch.Tensor) and value.dim() == 1:
            return _autograd.by_choice(handle, _checks.weights(value, rows, on=step.device)[:count])
        return _checks.results("topk_weights", value, (rows,), step.device)[:count].float()

    # A block of fixed size for each expert.

    def low_latency_dispatch(
        self,
        x: torch.Tensor,
        topk_idx: torch.Tensor,
        num_max_dispatch_tokens_per_rank: int,
        num_experts: int | None = None,
        cumulative_local_expert_recv_stats: torch.Tensor | None = None,
        dispatch_wait_recv_cost_stats: torch.Tensor | None = None,
        use_fp8: bool = True,
        round_scale: bool = False,
        use_ue8m0: bool = False,
        async_finish: bool = False,
        return_recv_hook: bool = False,
        *,
        rows_per_expert: int | None = None,
        layer: int | None = None,
    ) -> tuple[Tokens, torch.Tensor, Handle, EventOverlap, Hook | None]:
        """Sends each token to each of its experts. An expert's rows arrive in the order (source rank, token).

        Args:
            cumulative_local_expert_recv_stats: int32 [local experts], to which the counts are added.
            use_fp8: cast the rows to float8_e4m3fn, with one float32 scale for every 128 channels.
            round_scale: round the scales up to powers of two. use_ue8m0 then packs their exponents, four to an int32.
            return_recv_hook: return without waiting for the other ranks. The outputs are valid once the hook has been called,
                and it is the hook that raises for bad input.
            rows_per_expert: the size of each block, if not ranks * num_max_dispatch_tokens_per_rank.
            layer: as in :meth:`run`.

        Returns:
            [local experts, ranks * num_max_dispatch_tokens_per_rank, hidden], with its scales if use_fp8; int32 [local experts], the
            number of rows at the start of each block; the handle; an event; and the hook or None. Padding is not initialised and takes
            no memory, unless x requires a gradient: then it is zero.
        """
        limit, stats = num_max_dispatch_tokens_per_rank, (cumulative_local_expert_recv_stats, dispatch_wait_recv_cost_stats)
        options = self.group_size, rows_per_expert, self._only_on, self._column_major_scales, use_fp8, round_scale, use_ue8m0, *stats, layer
        if (lanes := self._lanes) is not None and self._is_plain():  # a short cut, since each frame counts in a step in kernels
            try:
                return _lane_steps.start(lanes, (x, topk_idx, limit, self._share(num_experts)) + options, return_recv_hook, async_finish)
            except (ValueError, Unsupported):
                pass
        return self._dispatch_blocks(x, topk_idx, limit, num_experts, options, return_recv_hook, async_finish)

    def _dispatch_blocks(
        self, x: Any, topk_idx: Any, limit: Any, num_experts: Any, options: tuple[Any, ...], return_recv_hook: bool, async_finish: bool
    ) -> _padded.Dispatched:
        """Chooses the path of low_latency_dispatch. options are the last arguments of Batch.padded."""
        if (lanes := self._lanes) is not None and self._tries(lanes):

            def checked() -> tuple[tuple[Any, ...], _lane_steps.Watch]:
                return (x, topk_idx, limit, self._share(num_experts), *options), _lane_steps.UNWATCHED

            if results := _lane_steps.dispatch(lanes, checked, self._lanes_agreed, return_recv_hook, async_finish):
                return results
        captured = load().capturing(x)
        try:
            experts = self._experts(num_experts)
            batch = load().Batch.padded(x, topk_idx, limit, len(self._local.get(experts) or self.local_experts(experts)), *options)
        except ValueError as error:
            if captured:
                raise
            use_fp8 = options[4]
            batch, experts = _eager.refused(error, use_fp8), 0
        if not captured:
            return _eager.dispatch(self._channel, batch, experts, return_recv_hook)
        if self._channel.derive:  # a replay would not repeat Repair.select
            raise RuntimeError(_graphs.NOT_A_BREAK)
        return _replay.capture_dispatch(batch, experts, functools.partial(self._replay_dispatch, experts), return_recv_hook)

    def _share(self, num_experts: Any) -> int:
        """Returns the number of local experts in a step in kernels."""
        local, rest = divmod(self._experts(num_experts), self.group_size)
        if rest:
            raise Unsupported("num_experts is no multiple of the number of ranks")
        return local

    def _replay_dispatch(self, experts: int, dispatch: _replay.Dispatch) -> None:
        self._readmit()
        dispatch.run(self._channel, experts, self._renumbering(experts))

    def _replay_without_blocks(self, x: Tokens, **arguments: Any) -> tuple[Any, ...]:
        self._readmit()
        return Buffer.dispatch(self, x, **arguments)

    def _renumbering(self, experts: int) -> bytes:
        """Returns the table through which the ids of a replayed step go, if there is one."""
        return b""

    def get_next_low_latency_combine_buffer(self, handle: Handle) -> torch.Tensor:
        """Returns memory for the experts' results, which a combine with zero_copy does not copy. It must not be written after that."""
        if isinstance(handle, _replay.Dispatch | LaneHandle):
            return handle.results()
        return step_of(self._channel, handle, padded=True).results()

    def low_latency_combine(
        self,
        x: torch.Tensor,
        topk_idx: torch.Tensor,
        topk_weights: torch.Tensor,
        handle: Handle,
        use_logfmt: bool = False,
        zero_copy: bool = False,
        async_finish: bool = False,
        return_recv_hook: bool = False,
        out: torch.Tensor | None = None,
        combine_wait_recv_cost_stats: torch.Tensor | None = None,
    ) -> tuple[torch.Tensor, EventOverlap, Hook | None]:
        """Sums the experts' rows at each token's source, with its weights, in float32 and in the order of its choices.

        Args:
            x: the results, one for each received row, of any width and type that all ranks share. If it is the received tensor
                itself, it is not copied, unless return_recv_hook is set.
            topk_idx: for each token, any of the experts that it was dispatched to, or -1. The results of the others are not read.
            use_logfmt: has no effect: the rows are not compressed.
            zero_copy: take the results from :meth:`get_next_low_latency_combine_buffer`.

        Returns:
            [tokens, hidden], an event, and the hook or None.
        """
        arguments = x, topk_idx, topk_weights, handle, return_recv_hook, zero_copy, out, combine_wait_recv_cost_stats
        if self._lanes is not None and isinstance(handle, LaneHandle) and handle.masked is None:  # a short cut, as in the dispatch
            return _lane_steps.combine(self._lanes, arguments, async_finish, None)
        return self._combine_blocks(arguments, async_finish)

    def _combine_blocks(self, arguments: tuple[Any, ...], async_finish: bool) -> _padded.Combined:
        """Chooses the path of low_latency_combine. The arguments are the fields of a Results."""
        may_not_be_eager = self._lanes is not None or load().capturing(arguments[0])
        if may_not_be_eager and (results := _low_latency.combine(arguments, self._lanes, async_finish)):
            return results
        return _eager.combine(self._channel, *arguments)

    def low_latency_query_mask_buffer(self, mask_status: torch.Tensor) -> None:
        """Writes 1 for each rank that :meth:`active_ranks` lacks, and 0 for the others, into int32 [ranks]."""
        if not self._query_lanes(_checks.target("mask_status", mask_status, _checks.IDS, self.group_size)):
            active = self.active_ranks()
            mask_status.copy_(torch.tensor([rank not in active for rank in range(self.group_size)]))

    def _barrier(self) -> None:
        """Ends the steps in flight, and waits for all active ranks."""
        self.synchronize()
        self._agree()

    # A whole step.

    def run(
        self,
        x: torch.Tensor,
        topk_idx: torch.Tensor,
        topk_weights: torch.Tensor | None,
        experts: Callable[[torch.Tensor, Any], torch.Tensor],
        num_experts: int | None = None,
        *,
        layer: int | None = None,
        by_source: bool = False,
        owners: Sequence[int] | None = None,
    ) -> tuple[torch.Tensor, Handle]:
        """Dispatches, calls the experts and combines; under the policy "rerun", again whenever a rank is lost.

        The sum is that of :meth:`low_latency_combine`, but the rows are not padded and their number has no limit.

        Args:
            topk_weights: if None, nothing is added. The result is then [tokens, top_k, hidden], with zeros for a choice without a
                result, and has no gradient.
            experts: gets [rows, hidden], grouped by expert, and the number of rows for each of :meth:`local_experts`. It returns one
                result for each row, of any width and type that all ranks share. If it raises, the step fails on all ranks.
            layer: the number of the model's layer, from 0 to 65,534. All ranks give one, or none does. A rank whose
                number differs from the majority's is evicted. Without a majority, the step fails on all ranks.
            by_source: experts gets a list for each local expert, with its number of rows from each rank of the group.
                The rows are in that order. A loss changes neither the size nor the contents of such a part.
            owners: for each expert, the rank whose replica computes it for this rank's tokens. The placement
                chooses where it has -1 or a lost rank.

        Returns:
            [tokens, hidden], and the handle, which reports the missing experts.
        """
        try:
            batch = load().Batch.by_expert(x, topk_idx, topk_weights, layer, owners, self._only_on)
            count = self._experts(num_experts)
        except ValueError as error:
            self._refuse(error)
        while True:
            try:
                with self._channel.steps:
                    return self._run_once(batch, count, topk_weights, experts, self.group_size if by_source else 0)
            except Rerun:
                continue

    def _run_once(
        self, batch: Batch, count: int, weights: Any, experts: Callable[[torch.Tensor, Any], torch.Tensor], sources: int
    ) -> tuple[torch.Tensor, Handle]:
        step, received, _, _, _ = self._channel.steps.dispatch(batch, count, True, b"", None)
        handle, linked = handle_of(step), batch.differentiable
        if linked:
            received = _autograd.dispatched(handle, batch.rows, None, received, None)[0]
        try:
            counts, place = step.counts(sources), step.place
            results = in_span("experts", place, functools.partial(experts, received, counts)) if place else experts(received, counts)
        except BaseException as error:
            if is_interrupt(error):
                step.interrupt()
            else:
                with contextlib.suppress(StepFailed):
                    step.refuse(c_text(f"experts raised {type(error).__name__}: {error}"))
            raise
        out = step.combine("the result of experts", results, weights, linked, weights is None, ())
        if weights is not None and (step.differentiated or step.marked):
            out = _autograd.after_weighted_combine(handle, results, weights, out)
        return out, handle
