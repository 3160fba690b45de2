"""Averages the gradients of a model whose experts are spread over the ranks, and stops the uses of torch that would mix those up."""

from __future__ import annotations

import contextlib
import functools
import warnings
import weakref
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ..ep import _gradients
from ._layer import Layer
from ._placement import Holdings
from ._state import State, fingerprint, parameters_of
from ._team import Team

_guards: weakref.WeakSet[Guard] = weakref.WeakSet()


@torch.no_grad()  # type: ignore[untyped-decorator]
def average(team: Team, state: State, placement: Holdings, max_norm: float | None) -> float | None:
    """Makes all gradients those of the mean of the ranks' losses. With max_norm it clips them, and returns their norm before that."""
    others, experts = ([p for p in tensors.values() if p.requires_grad] for tensors in (state.others(), state.experts()))
    table = team.gather([fingerprint(others), *(p.grad is not None for p in others)])
    if len({table[rank][0] for rank in team.ranks}) > 1:
        why = "Clip with reduce_gradients(max_norm=...), pass schedulers to next_step, and do not use a GradScaler"
        warnings.warn(f"serry.transformers: the ranks' weights have drifted apart. {why}", stacklevel=4)
    shared = [_gradients.gradient(p) for i, p in enumerate(others, 1) if any(row[i] for row in table)]
    for work in [team.backend.allreduce([gradient], dist.AllreduceOptions()) for gradient in shared][::-1]:
        team.check(work)
    holders = [list(placement.get(rank, ())) for rank in range(team.size)]
    for p in experts:
        team.check(_gradients.sum_replicas(team.backend, holders, list(_gradients.gradient(p))))
    gradients = [*shared, *(p.grad for p in experts)]
    for gradient in gradients:
        gradient.div_(len(team.ranks))
    if max_norm is None:
        return None

    counted = {expert for rank in range(team.rank) for expert in holders[rank]}
    parts = [p.grad[i] for p in experts for i, expert in enumerate(holders[team.rank]) if expert not in counted]
    parts += shared if team.rank == team.ranks[0] else []
    square = torch.tensor(
        [float(sum(torch.linalg.vector_norm(part.float()).square() for part in parts))], dtype=torch.float64, device="cpu"
    )
    team.check(team.backend.allreduce([square], dist.AllreduceOptions()))
    norm = float(square.sqrt())
    for gradient in gradients:
        gradient.mul_(min(1.0, max_norm / (norm + 1e-6)))
    return norm


class Guard:
    """Watches the optimizers of one model."""

    def __init__(self, state: State) -> None:
        self._state, self._seen = state, weakref.WeakSet[Any]()
        self.unreduced = False
        """There has been a backward pass since the gradients were last averaged."""
        self.unapplied = False
        """No optimizer has made a step since then."""
        self._hooked, self._used_directly = set[str](), set[str]()
        _guards.add(self)
        _patch_torch()

    def watch(self, optimizer: Any) -> None:
        if optimizer not in self._seen and not set(self._state.experts().values()).isdisjoint(parameters_of(optimizer)):
            self._seen.add(optimizer)
            optimizer.register_state_dict_pre_hook(_refuse_state_dict)

    @contextlib.contextmanager
    def through_stand_ins(self, layer: Layer) -> Iterator[None]:
        """Lets a layer compute with stand-ins for its parameters, which pass their gradients on.

        A gradient that autograd brings to a parameter itself then comes from another use. Only the ranks that hold an expert would see
        that use, so the mean over all ranks would be too small.
        """
        trained = [(name, p) for name, p in layer.tensors() if p.requires_grad]
        for name, p in trained:
            if name not in self._hooked:
                self._hooked.add(name)
                p.register_hook(lambda _, name=name: self._used_directly.add(name))
        with layer.replaced({p: _stand_in(p) for _, p in trained}):
            yield

    def check_uses(self) -> None:
        """Raises RuntimeError if a loss has used the experts' weights other than through the model."""
        names, self._used_directly = sorted(self._used_directly), set()
        if names:
            raise RuntimeError(
                f"serry.transformers: the loss uses {names[0]} directly, but each rank has only some of its experts. "
                "For a penalty on the weights, use the optimizer's weight_decay"
            )

    def before_step(self, optimizer: Any) -> None:
        if set(self._state.model.parameters()).isdisjoint(parameters_of(optimizer)):
            return
        self.watch(optimizer)
        self.unapplied = False
        if self.unreduced:
            raise RuntimeError("serry.transformers: call experts.reduce_gradients() between the backward pass and optimizer.step()")
        if self._state.kept and optimizer not in self._state.kept:
            raise RuntimeError("serry.transformers: pass every optimizer of the model to next_step, so that a repair copies its state")


def _stand_in(parameter: torch.Tensor) -> torch.Tensor:
    def pass_on(stand_in: torch.Tensor) -> None:
        parameter.grad = stand_in.grad if parameter.grad is None else parameter.grad.add_(stand_in.grad)
        stand_in.grad = None

    made = parameter.detach().requires_grad_()
    made.register_post_accumulate_grad_hook(pass_on)
    return made


def _refuse_state_dict(_: Any) -> None:
    raise RuntimeError("serry.transformers: this optimizer has the state of only this rank's experts; use experts.save(folder)")


@functools.cache
def _patch_torch() -> None:
    def before_step(optimizer: Any, *_: Any) -> None:
        for guard in _guards:
            guard.before_step(optimizer)

    register_optimizer_step_pre_hook(before_step)
    plain = DistributedDataParallel.__init__

    @functools.wraps(plain)
    def refuse_experts(self: Any, module: Any, *args: Any, **kwargs: Any) -> None:
        if any(hasattr(inner, "serry_layer") for inner in module.modules()):
            raise ValueError(
                "serry.transformers: DistributedDataParallel would overwrite each rank's experts with those of rank 0. "
                "Leave it out: reduce_gradients averages all parameters"
            )
        plain(self, module, *args, **kwargs)

    DistributedDataParallel.__init__ = refuse_experts
