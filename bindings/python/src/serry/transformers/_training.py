"""Averages the gradients of a model whose experts are spread over the ranks, and stops the uses of torch that would mix those up."""

from __future__ import annotations

import contextlib
import functools
import warnings
import weakref
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist
from _serry_plugin.imports import when_imported
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ..ep import _gradients
from ._inventory import has_strangers, parameters_of
from ._layer import Layer
from ._placement import Holdings
from ._state import State, fingerprint
from ._team import Team

_guards: weakref.WeakSet[Guard] = weakref.WeakSet()


@torch.no_grad()  # type: ignore[untyped-decorator]
def average(team: Team, state: State, placement: Holdings, max_norm: float | None) -> float | None:
    """Makes all gradients those of the mean of the ranks' losses. With max_norm it clips them, and returns their norm before that."""
    owned, of_experts = state.inventory.owned(), state.inventory.experts()
    experts = [p for name, p in of_experts.items() if p.requires_grad and name in owned]
    others = [p for name, p in sorted(owned.items()) if p.requires_grad and name not in of_experts]
    shared = _used_gradients(team, others, first_step=not state.steps)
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
    values = (part.coalesce().values() if part.is_sparse else part for part in parts)
    squares = (torch.linalg.vector_norm(part.float()).square().to(state.device) for part in values)
    square = torch.tensor([float(sum(squares))], dtype=torch.float64, device="cpu")
    team.check(team.backend.allreduce([square], dist.AllreduceOptions()))
    norm = float(square.sqrt())
    for gradient in gradients:
        gradient.mul_(min(1.0, max_norm / (norm + 1e-6)))
    return norm


def _used_gradients(team: Team, parameters: list[torch.Tensor], first_step: bool) -> list[torch.Tensor]:
    """Returns this rank's gradient for each parameter that has one on any rank, and compares those parameters."""
    none, dense, sparse = range(3)
    table = team.gather([none, *(none if p.grad is None else dense + p.grad.is_sparse for p in parameters)])
    used = {p: kind for i, p in enumerate(parameters, 1) if (kind := max(row[i] for row in table))}
    if not team.agrees(fingerprint(list(used))):
        if first_step:
            raise ValueError(
                "serry.transformers: the ranks start from different weights. Call torch.manual_seed with one "
                "seed on all ranks before you make a head, an adapter or new embeddings"
            )
        why = "Clip with reduce_gradients(max_norm=...), pass schedulers to next_step, and do not use a GradScaler"
        warnings.warn(f"serry.transformers: the ranks' weights have drifted apart. {why}", stacklevel=5)
    for p, kind in used.items():
        if kind == sparse and not _gradients.gradient(p).is_sparse:
            p.grad = p.grad.to_sparse(1)
    return [_gradients.gradient(p) for p in used]


class Guard:
    """Watches the optimizers of one model."""

    def __init__(self, state: State) -> None:
        self._state, self._seen = state, weakref.WeakSet[Any]()
        self.unreduced = False
        """A step has begun, or there has been a backward pass, since the gradients were last averaged."""
        self.unapplied = False
        """No optimizer has made a step since then."""
        self._hooked, self._used_directly = set[int](), set[int]()  # by the id of a parameter
        _guards.add(self)
        _patch_torch()

    @property
    def has_reduced(self) -> bool:
        """Whether the program is at the end of a step, where its optimizers run."""
        return self._state.steps > 0 and not self.unreduced

    def watch(self, optimizer: Any) -> None:
        if optimizer not in self._seen and not set(self._state.inventory.experts().values()).isdisjoint(parameters_of(optimizer)):
            self._seen.add(optimizer)
            optimizer.register_state_dict_pre_hook(_refuse_state_dict)

    @contextlib.contextmanager
    def through_stand_ins(self, layer: Layer) -> Iterator[None]:
        """Lets a layer compute with stand-ins for its parameters, which pass their gradients on.

        A gradient that autograd brings to a parameter itself then comes from another use. Only the ranks that hold an expert would see
        that use, so the mean over all ranks would be too small.
        """
        trained = [p for p in layer.tensors() if p.requires_grad]
        for p in trained:
            if (key := id(p)) not in self._hooked:
                self._hooked.add(key)
                p.register_hook(lambda _, key=key, used=self._used_directly: used.add(key))
        with layer.replaced({p: _stand_in(p) for p in trained}):
            yield

    def check_uses(self) -> None:
        """Raises RuntimeError if a loss has used the experts' weights other than through the model."""
        names = [name for name, p in self._state.inventory.experts().items() if id(p) in self._used_directly]
        self._used_directly.clear()
        if names:
            raise RuntimeError(
                f"serry.transformers: the loss uses {names[0]} directly, but each rank has only some of its experts. "
                "For a penalty on the weights, use the optimizer's weight_decay"
            )

    def before_step(self, optimizer: Any) -> None:
        if optimizer in self._state.kept:
            self.unapplied = False
        if not (updated := set(self._state.inventory.owned().values()).intersection(parameters_of(optimizer))):
            return
        self.watch(optimizer)
        self.unapplied = False
        unreduced = self.unreduced or not self._state.trains
        if unreduced and any(p.grad is not None for p in updated):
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


def _has_experts(model: Any) -> bool:
    return any(hasattr(inner, "serry_layer") for inner in model.modules())


def _refuse_trainer(module: ModuleType) -> None:
    plain = module.Trainer.train

    @functools.wraps(plain)
    def train(self: Any, *args: Any, **kwargs: Any) -> Any:
        if _has_experts(self.model):
            raise ValueError(
                "serry.transformers: Trainer, and TRL's trainers that build on it, cannot train a parallelized "
                "model. Use the loop in docs/guides/transformers.md, or use Trainer without parallelize"
            )
        return plain(self, *args, **kwargs)

    module.Trainer.train = train


@functools.cache
def _patch_torch() -> None:
    def before_step(optimizer: Any, *_: Any) -> None:
        for guard in _guards:
            guard.before_step(optimizer)
        if any(guard.has_reduced for guard in _guards) and has_strangers(optimizer):
            warnings.warn(
                "serry.transformers: this optimizer has parameters outside the model, whose gradients "
                "reduce_gradients has not averaged. Pass it to next_step",
                stacklevel=3,
            )

    register_optimizer_step_pre_hook(before_step)
    when_imported({"transformers.trainer": _refuse_trainer})
    plain = DistributedDataParallel.__init__

    @functools.wraps(plain)
    def refuse_experts(self: Any, module: Any, *args: Any, **kwargs: Any) -> None:
        if _has_experts(module):
            raise ValueError(
                "serry.transformers: DistributedDataParallel would overwrite each rank's experts with those of rank 0. "
                "Leave it out: reduce_gradients averages all parameters"
            )
        plain(self, module, *args, **kwargs)

    DistributedDataParallel.__init__ = refuse_experts
