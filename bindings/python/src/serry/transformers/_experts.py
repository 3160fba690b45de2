"""The calls of a program whose model has its experts spread over the ranks."""

from __future__ import annotations

import contextlib
import functools
import os
import pathlib
from collections.abc import Iterator
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from .. import _control
from .._compiler import not_compiled
from ..ep import _checks, _errors
from ..errors import RankLost
from . import _batches, _saving, _training
from ._coordinator import Coordinator, announce
from ._layer import layers_of
from ._rounds import Call, Kind
from ._state import State
from ._team import Interrupted


def parallelize(model: Any, replicas: int = 2) -> Experts:
    """Spreads the experts of a model over the ranks of the default group. All ranks call it with the same model, and so does a replacement.

    The model is changed in place: each rank keeps only its own experts, and all other weights. Without a default group, it calls
    :func:`serry.join` first.

    Args:
        model: a model of transformers whose experts have its common interface, on one device.
        replicas: on how many ranks each expert is. The model survives the loss of one rank fewer at a time.
    """
    return Experts(model, replicas)


class Experts:
    """What :func:`parallelize` returns. Use it, and the model, from one thread at a time."""

    def __init__(self, model: Any, replicas: int = 2) -> None:
        replicas, layers = _checks.number("serry.transformers: replicas", replicas, 1), layers_of(model)
        if any(getattr(vars(layer.module).get("forward"), "func", None) is _forward for layer in layers):
            raise ValueError("serry.transformers: the model has been parallelized already")
        self._state = State(model, layers)
        if len(devices := {t.device for t in self._state.experts().values()}) > 1 or torch.device("meta") in devices:
            raise ValueError(f"serry.transformers: all experts must be loaded on one device, but are on {sorted(map(str, devices))}")
        if not dist.is_initialized():
            _control.join()
        self._coordinator = Coordinator(self._state, replicas)
        self._team = self._coordinator.team
        self._guard = _training.Guard(self._state)
        self._step_began: tuple[int, tuple[int, ...]] | None = None  # the epoch and the ranks of this step's first forward pass
        self._step_failed = self._serving = False
        self._coordinator.meet(Call(Kind.START))
        for index, layer in enumerate(layers):
            layer.attach(functools.partial(_forward, self, index))
        vars(model).pop("save_pretrained", None)  # own_experts has put a refusal there
        self._save_pretrained = getattr(model, "save_pretrained", None)
        if self._save_pretrained is not None:
            model.save_pretrained = functools.partial(self._save, False)
        _saving.refuse_parts(model, include_whole=False)
        if hasattr(model, "generate"):
            model.generate = self.serving()(model.generate)

    def __reduce__(self) -> NoReturn:
        raise TypeError("serry.transformers: a parallelized model cannot be copied or pickled; load and parallelize another one")

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks that had experts after the last repair. They are equal on all survivors."""
        return tuple(self._coordinator.placement)

    @property
    def local_experts(self) -> list[int]:
        """This rank's experts, in the order of the rows of their tensors."""
        return list(self._state.layers[0].held)

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        """Lets each rank run the model without gradients as often as it likes. At the end, a rank computes its experts for the
        others until all have finished. Each call of the model's generate is such a block, unless it is inside one."""
        outer, self._serving = self._serving, True
        serve = not outer
        try:
            yield
        except BaseException as error:
            serve = serve and isinstance(error, Exception) and not isinstance(error, dist.DistBackendError)
            raise
        finally:
            self._serving = outer
            if serve:
                self._coordinator.meet(Call(Kind.FINISH))

    def next_step(self, optimizer: torch.optim.Optimizer, *more: Any) -> int:
        """Begins a step of the training, or begins it again after :class:`serry.RankLost`. All ranks call it.

        It clears the gradients, restores lost replicas, and lets replacements in. These get the weights and the state of the arguments.

        Args:
            more: further optimizers, and anything else that has state_dict and load_state_dict, such as a scheduler.

        Returns:
            The number of the step: how often :meth:`reduce_gradients` has returned, also before :meth:`resume` or this rank's start.
        """
        if not isinstance(optimizer, torch.optim.Optimizer) or not all(hasattr(kept, "load_state_dict") for kept in more):
            raise TypeError("serry.transformers: next_step takes an optimizer of torch, and then objects that have load_state_dict")
        state = self._state
        state.keep((optimizer, *more))
        state.check_optimizers()
        state.model.zero_grad()
        for kept in state.kept:
            if isinstance(kept, torch.optim.Optimizer):
                self._guard.watch(kept)
        state.trains, self._step_began, self._step_failed = True, None, False
        self._guard.unreduced = self._guard.unapplied = False
        self._coordinator.meet(Call(Kind.NEXT_STEP))
        return state.steps

    def share(self, batch: Any) -> tuple[Any, float]:
        """Divides a batch that all ranks have between :attr:`ranks`. It must have a sample for each of them.

        Args:
            batch: a tensor, a list of samples, or a mapping whose values are such, like the output of a tokenizer.

        Returns:
            This rank's part, and the factor for its mean loss with which the step is that of the whole batch's mean loss.
        """
        samples, ranks, index = _batches.samples(batch), len(self.ranks), self.ranks.index(self._team.rank)
        if samples < ranks:
            raise ValueError(f"serry.transformers: a batch of {samples} cannot be divided between {ranks} ranks; leave such a batch out")
        start, stop = samples * index // ranks, samples * (index + 1) // ranks
        return _batches.part(batch, slice(start, stop)), (stop - start) * ranks / samples

    def reduce_gradients(self, max_norm: float | None = None) -> float | None:
        """Makes all gradients those of the mean of the ranks' losses, with the same bits on all replicas. All ranks call it once in a step.

        It raises :class:`serry.RankLost` on all survivors or on none. Once it has returned, all must apply the step.

        Args:
            max_norm: clip the gradients of the whole model to this norm. torch's clip_grad_norm_ would see only one rank's experts.

        Returns:
            With max_norm, the norm before clipping.
        """
        if max_norm is not None and not max_norm > 0:
            raise ValueError(f"serry.transformers: max_norm must be positive, but is {max_norm!r}")
        if self._step_began is None and not self._step_failed:
            raise RuntimeError("serry.transformers: call reduce_gradients once in each step, after the backward passes")
        self._guard.check_uses()
        self._state.trains = True
        self._coordinator.meet(Call(Kind.REDUCE))
        self._check_step()
        try:
            norm: float | None = _training.average(self._team, self._state, self._coordinator.placement, max_norm)
        except Interrupted:
            self._check_step()
            raise
        self._state.steps += 1
        self._step_began, self._guard.unreduced, self._guard.unapplied = None, False, True
        return norm

    def save(self, folder: str | os.PathLike[str]) -> None:
        """Is the model's save_pretrained, and also saves the number of the step and the state of the arguments of :meth:`next_step`.

        All ranks call it. The lowest one collects the whole model in host memory, and writes it. After a loss the survivors start over.
        """
        if self._guard.unapplied:
            raise RuntimeError("serry.transformers: this step is counted already, so call save after the optimizer's and scheduler's step")
        self._save(True, folder)

    def resume(self, folder: str | os.PathLike[str]) -> None:
        """Loads what :meth:`save` has written beside the model, with any number of ranks. The model must come from the same folder.

        On a replacement it does nothing, because that has the present state from the others.
        """
        if not (self._coordinator.replacement and self._state.trains):
            _saving.resume(self._state, pathlib.Path(folder).expanduser())

    def _save(self, training: bool, save_directory: str | os.PathLike[str], **options: Any) -> None:
        if self._save_pretrained is None or options.keys() & {"state_dict", "push_to_hub"}:
            raise ValueError("serry.transformers: saving needs a model with save_pretrained, and takes no state_dict or push_to_hub")
        write = functools.partial(self._save_pretrained, **options)
        while True:
            self._coordinator.meet(Call(Kind.SAVE, training))
            with contextlib.suppress(Interrupted):
                _saving.save(
                    self._team, self._state, self._coordinator.placement, pathlib.Path(save_directory).expanduser(), write, training
                )
                return

    def _run(self, index: int, x: torch.Tensor, ids: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        layer, call = self._state.layers[index], announce(index, x, ids)
        tokens = x.reshape(-1, call.hidden), ids.reshape(-1, call.top_k).long(), weights.reshape(-1, call.top_k).float()
        if torch.is_grad_enabled() and any(t.requires_grad for t in (x, weights, *layer.module.parameters())):
            return self._differentiate(call._replace(kind=Kind.DIFFERENTIATE), tokens).view(x.shape)
        while True:
            self._coordinator.meet(call)
            with contextlib.suppress(RankLost), torch.no_grad():
                return self._coordinator.buffer.run(*tokens, layer.compute)[0].view(x.shape)

    def _differentiate(self, call: Call, tokens: tuple[torch.Tensor, ...]) -> torch.Tensor:
        self._coordinator.meet(call)
        self._step_began = self._step_began or (self._coordinator.epoch, self.ranks)
        self._check_step()
        (x, ids, weights), layer = tokens, self._state.layers[call.layer]
        with self._guard.through_stand_ins(layer):
            out, _ = self._coordinator.buffer.run(x, ids, weights, layer.compute)
        out.register_hook(lambda _: setattr(self._guard, "unreduced", True))
        return out

    def _check_step(self) -> None:
        """Raises an error if the ranks are not those with which the step began."""
        if self._step_failed or self._step_began is None:
            raise RuntimeError(
                "serry.transformers: after a loss, call experts.next_step(optimizer) before the step is repeated. "
                "For a forward pass that is not trained, use torch.no_grad(): then a loss raises nothing"
            )
        epoch, ranks = self._step_began
        if epoch != self._team.epoch:
            self._step_failed = True
            lost = sum(1 << rank for rank in ranks if rank not in self._team.ranks)
            raise _errors.loss(RankLost, "during the step; call next_step, and repeat it", lost, self._team.epoch)


@not_compiled
def _forward(experts: Experts, index: int, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Takes the place of the forward method of a module of experts. Models have different names for its three arguments."""
    return experts._run(index, *(experts._state.layers[index].signature.bind(*args, **kwargs).args if kwargs else args))
