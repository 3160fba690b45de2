"""Carries out the rounds: it serves the other ranks, repairs and admits until it is this rank's turn."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import torch

from .. import _control
from ..ep import Buffer
from ..errors import RankLost
from ._placement import Holdings
from ._repair import Repairer
from ._rounds import Call, Kind, decide
from ._state import State
from ._team import Interrupted, Team

_DTYPES = (None, torch.float32, torch.bfloat16, torch.float16)  # by their numbers in a Call


def announce(layer: int, x: torch.Tensor, ids: torch.Tensor) -> Call:
    """Returns what a rank without tokens must know to take part in a layer's step."""
    if x.dtype not in _DTYPES:
        raise ValueError(f"serry.transformers: the hidden states must be float32, bfloat16 or float16, but are {x.dtype}")
    autocast = _DTYPES.index(torch.get_autocast_dtype(x.device.type)) if torch.is_autocast_enabled(x.device.type) else 0
    return Call(Kind.INFER, layer, x.shape[-1], ids.shape[-1], _DTYPES.index(x.dtype), autocast)


class Coordinator:
    """Keeps the buffer's placement equal to what the ranks hold. A loss raises in the buffer, so that a round follows before any repeat."""

    def __init__(self, state: State, replicas: int) -> None:
        self._state = state
        self.buffer = Buffer(num_experts=state.layers[0].experts, on_failure="fail", strict=True)
        self.buffer._channel.gradients.take()  # Experts.reduce_gradients sums them, and its guard insists on that
        self.replacement = self.buffer._joined
        self.team = Team(self.buffer._channel.backend, self.replacement)
        self._repairer = Repairer(self.team, state, replicas, self.replacement)
        self.epoch = 0
        """Of the placement."""

    @property
    def placement(self) -> Holdings:
        return self._repairer.placement

    def meet(self, own: Call) -> None:
        """Takes part in rounds until it is this call's turn."""
        team, channel = self.team, self.buffer._channel
        while True:
            sees_newcomer = not channel.own_world and bool(channel.backend.waiting())
            calls = team.meet(own._replace(trains=self._state.trains, sees_newcomer=sees_newcomer))
            first, may_change, newcomer = decide({rank: Call(*numbers) for rank, numbers in calls.items()})
            if may_change and newcomer and first.kind != Kind.START and self._admit():
                continue
            if first.kind == Kind.START or may_change and team.epoch != self.epoch:
                if self._repair() and own.kind == Kind.START:
                    return
            elif first[:2] == own[:2]:
                return
            elif first.kind == Kind.INFER:
                self._serve(first)

    def _admit(self) -> bool:
        self.buffer.synchronize()
        return bool(_control.boundary())

    def _repair(self) -> bool:
        """Reports whether it has succeeded. Otherwise a rank was lost meanwhile."""
        buffer, team = self.buffer, self.team
        try:
            self._repairer.run()
            placement = self._repairer.placement
            slots = max(map(len, placement.values()))
            buffer.set_placement([[*placement.get(rank, ()), *[-1] * slots][:slots] for rank in range(team.size)])
            with contextlib.suppress(RankLost):  # a loss fails one step of the buffer, and that must not be one of the model
                self._run_empty(Call(Kind.INFER, hidden=1, top_k=1, dtype=1), lambda rows, _: rows)
        except (Interrupted, RankLost):
            return False
        self.epoch = team.epoch
        return True

    def _serve(self, call: Call) -> None:
        """Computes this rank's experts for the tokens of other ranks."""
        autocast = torch.autocast(self._device().type, _DTYPES[call.autocast], enabled=bool(call.autocast))
        with contextlib.suppress(RankLost), autocast:
            self._run_empty(call, self._state.layers[call.layer].compute)

    def _run_empty(self, call: Call, compute: Callable[[torch.Tensor, list[int]], torch.Tensor]) -> None:
        x, weights = torch.empty((0, call.hidden), dtype=_DTYPES[call.dtype], device=self._device()), torch.empty((0, call.top_k))
        with torch.no_grad():
            self.buffer.run(x, weights.to(x.device, torch.int64), weights.to(x.device, torch.float32), compute)

    def _device(self) -> torch.device:
        return next(self._state.layers[0].tensors())[1].device
