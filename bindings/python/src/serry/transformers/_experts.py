"""The calls of a program whose model has its experts spread over the ranks."""

from __future__ import annotations

import contextlib
import functools
import os
import pathlib
import warnings
import zlib
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import torch

from .._tracing import skip_frames
from ..ep import _checks
from ..errors import SourceLost
from . import _adapters, _batches, _guards, _operator, _saving, _training
from ._coordinator import coordinator
from ._layer import layers_of
from ._model import UNFILLED, Tokens
from ._repair import Options
from ._rounds import Call, Kind
from ._state import State
from ._team import Interrupted


def parallelize(model: Any, replicas: int = 2, *, bit_identical: bool = True, holds_experts: bool = True) -> Experts:
    """Spreads the experts of a model over the ranks of the default group. All ranks call it with the same model, and so does a replacement.

    The model is changed in place: each rank keeps only its own experts, and all other weights. Without a default group, it calls
    :func:`serry.join` first.

    Args:
        model: a model of transformers whose experts have its common interface, on one device.
        replicas: on how many ranks each expert is. The model survives the loss of one rank fewer at a time.
        bit_identical: on CPUs, call each expert once for each rank's rows, so that a loss changes no bit of the logits.
            Without that, an expert computes the rows of all ranks at once.
        holds_experts: with False, this rank keeps no weights of experts, and sends all its rows to the others.
            It may differ between the ranks.
    """
    return Experts(model, replicas, bit_identical=bit_identical, holds_experts=holds_experts)


class Experts:
    """What :func:`parallelize` returns. Inside :meth:`serving`, any threads may run the model. Otherwise use both from one at a time."""

    def __init__(self, model: Any, replicas: int = 2, *, bit_identical: bool = True, holds_experts: bool = True) -> None:
        replicas, layers = _checks.number("serry.transformers: replicas", replicas, 1), layers_of(model)
        for name, value in ("bit_identical", bit_identical), ("holds_experts", holds_experts):
            if value not in (False, True):
                raise ValueError(f"serry.transformers: {name} must be True or False, but is {value!r}")
        if any(layer.attached for layer in layers):
            raise ValueError("serry.transformers: the model has been parallelized already")
        devices = {t.device for layer in layers for t in layer.tensors()}
        if len(devices) > 1 or torch.device("meta") in devices:
            raise ValueError(
                f"serry.transformers: all experts must be loaded on one device, but are on {sorted(map(str, devices))}"
            )
        _adapters.adopt_all(model)
        self._state, self._coordinator = State(model, layers), coordinator()
        self._model = self._coordinator.add(self._state, Options(replicas, bool(bit_identical)), bool(holds_experts))
        self._team, self._guard = self._coordinator.team, _training.Guard(self._state)
        for index, layer in enumerate(layers):
            layer.attach(_operator.forward_of(functools.partial(self._run, index), layer.signature))
        for part in _saving.parts_with(model, "save_pretrained"):  # the program may unwrap the model later
            if part.save_pretrained is _saving.refuse:
                del part.save_pretrained
            part.save_pretrained = functools.partial(self._save, part.save_pretrained, False)
        for name in "generate", "generate_batch":
            for part in _saving.parts_with(model, name):
                setattr(part, name, self.serving()(getattr(part, name)))
        _guards.install(model, layers, self._coordinator.standby, self._refuse_in_block)
        if self._model.buffer._joined:
            self._fill_before_forward()

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "serry.transformers: a parallelized model cannot be copied or pickled; load and parallelize another one"
        )

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks that took part in the last repair, with or without experts. They are equal on all survivors."""
        return tuple(self._model.repairer.placement)

    @property
    def local_experts(self) -> list[int]:
        """This rank's experts, in the order of the rows of their tensors."""
        return list(self._state.layers[0].held)

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        """Lets each rank run the model without gradients as often as it likes, and wait for requests in between.

        While the program is outside the model, a thread computes this rank's experts for the others. At the end of the block, the
        rank does that until all have finished.
        Each call of the model's generate or generate_batch is such a block, unless it is inside one.
        """
        with self._coordinator.blocks.open(self._model.index, self._state.device):
            yield

    def ready(self) -> bool:
        """Reports whether every expert has a live replica, for a readiness probe. Any thread may call it, and it never waits.

        Inside :meth:`serving` the answer is current also without requests. If this rank has left the world, it raises the reason.
        """
        self._coordinator.check_member()
        return self._model.epoch != UNFILLED and not self._model.missing()

    def drain(self) -> None:
        """Makes this rank leave the world at the end of its :meth:`serving` block, after the others have got its experts.

        It never waits, and any thread or a signal handler may call it. While the others cannot do without this rank,
        it goes on serving them, until they have finished too. It applies to all models of the process.
        """
        if self._state.trains:
            raise RuntimeError("serry.transformers: drain is for serving; to leave a training, end the process after a step")
        self._coordinator.wants_drain = True

    def _refuse_in_block(self, what: str) -> None:
        if self._coordinator.blocks.has(self._model.index) and self._team.size > 1:
            raise RuntimeError(
                f"serry.transformers: {what} cannot be called inside serving(), where the other ranks may use this "
                "rank's experts at any time. Call it on all ranks between two blocks"
            )

    def next_step(self, optimizer: torch.optim.Optimizer, *more: Any) -> int:
        """Begins a step of the training, or begins it again after :class:`serry.RankLost`. All ranks call it.

        It clears the gradients, restores lost replicas, and lets replacements in. These get the weights and the state of the arguments.
        Parameters of the optimizers that are outside the model, such as a head, are treated like its own.

        Args:
            more: further optimizers, and anything else that has state_dict and load_state_dict, such as a scheduler.

        Returns:
            The number of the step: how often :meth:`reduce_gradients` has returned, also before :meth:`resume` or this rank's start.
        """
        self._refuse_in_block("next_step")
        if not isinstance(optimizer, torch.optim.Optimizer) or not all(
            hasattr(kept, "load_state_dict") for kept in more
        ):
            raise TypeError(
                "serry.transformers: next_step takes an optimizer of torch, and then objects that have load_state_dict"
            )
        state, guard, is_first = self._state, self._guard, not self._state.kept
        state.keep((optimizer, *more))
        state.check_optimizers()
        if is_first:
            _saving.warn_unless_loadable(state)
        if guard.unapplied:
            warnings.warn(
                f"serry.transformers: step {state.steps - 1} was counted, but no optimizer has applied it. Put "
                "nothing that can raise between reduce_gradients and optimizer.step(); for metrics, use experts.mean",
                stacklevel=2,
            )
        state.inventory.take_turn()
        state.inventory.clear_gradients()
        for kept in state.inventory.optimizers:
            guard.watch(kept)
        state.trains, guard.unreduced, guard.unapplied = True, True, False
        self._coordinator.next_step(self._model)
        self._model.open_step()
        return state.steps

    def share(self, batch: Any, *, by_labels: bool = False) -> tuple[Any, float]:
        """Divides a batch that all ranks have between :attr:`ranks`. It must have a sample for each of them.

        Args:
            batch: a tensor, a list of samples, or a mapping whose values are such, like the output of a tokenizer.
            by_labels: weight a part by its "labels" other than -100, as the losses of transformers do, and not by
                its samples. A part without any gets the weight 0 and labels of 0, so that its loss is not NaN.

        Returns:
            This rank's part, and the factor for its mean loss with which the step is that of the whole batch's mean loss.
        """
        return self._divide(batch, None, by_labels)[0]

    def micro_batches(self, batch: Any, size: int, *, by_labels: bool = False) -> list[tuple[Any, float]]:
        """Is :meth:`share` for gradient accumulation: it returns parts of at most size samples, with their weights.

        All ranks get equally many, also after a loss. A rank that has too few samples gets fillers of weight 0.
        """
        return self._divide(batch, _checks.number("serry.transformers: size", size, 1), by_labels)

    def _divide(self, batch: Any, size: int | None, by_labels: bool) -> list[tuple[Any, float]]:
        index, shifted = self.ranks.index(self._team.rank), _batches.shifts_labels(self._state.model)
        return _batches.divide(batch, index, len(self.ranks), size, by_labels, shifted)

    def mean(self, value: float | torch.Tensor, weight: float = 1.0) -> float:
        """Returns the mean of a metric over the surviving ranks, which all call it. A loss raises nothing here.

        Args:
            value: a number, or a tensor with one element.
            weight: of this rank's value, such as its number of samples. With 0, the value is ignored.
        """
        numbers = float(value.detach() if isinstance(value, torch.Tensor) else value), float(weight)
        own = Call(Kind.MEAN, self._model.index)
        while True:
            # SourceLost would come from another rank's forward pass.
            with contextlib.suppress(SourceLost), self._coordinator.turn(own) as calls:
                result = self._team.mean(*numbers)
                break
        if absent := [rank for rank, call in calls.items() if call.key != own.key]:
            warnings.warn(
                f"serry.transformers: this mean lacks the ranks {absent}, which did not call it", stacklevel=2
            )
        return result

    def reduce_gradients(self, max_norm: float | None = None) -> float | None:
        """Makes all gradients those of the mean of the ranks' losses, with the same bits on all replicas. All ranks call it once in a step.

        It raises :class:`serry.RankLost` on all survivors or on none. Once it has returned, all must apply the step.

        Args:
            max_norm: clip the gradients of the whole model to this norm. torch's clip_grad_norm_ would see only one rank's experts.

        Returns:
            With max_norm, the norm before clipping.
        """
        self._refuse_in_block("reduce_gradients")
        if max_norm is not None and not max_norm > 0:
            raise ValueError(f"serry.transformers: max_norm must be positive, but is {max_norm!r}")
        model, state = self._model, self._state
        if model.step is None:
            raise RuntimeError(
                "serry.transformers: call reduce_gradients once in each step, after the backward passes"
            )
        self._guard.check_uses()
        state.trains = True
        if not state.kept:
            state.inventory.take_turn()
        with self._coordinator.turn(Call(Kind.REDUCE, model.index)):
            model.check_step()
            try:
                norm: float | None = _training.average(self._team, state, model.repairer.placement, max_norm)
            except Interrupted:
                model.check_step()
                raise
        state.steps += 1
        model.step, self._guard.unreduced, self._guard.unapplied = None, False, True
        return norm

    def save(self, folder: str | os.PathLike[str]) -> None:
        """Is the model's save_pretrained, and also saves the number of the step and the state of the arguments of :meth:`next_step`.

        All ranks call it. The lowest one collects the whole model in host memory, and writes it. After a loss the survivors start over.
        """
        if self._guard.unapplied:
            raise RuntimeError(
                "serry.transformers: this step is counted already, so call save after the optimizer's and scheduler's step"
            )
        if not hasattr(self._state.model, "save_pretrained"):
            raise ValueError("serry.transformers: saving needs a model with save_pretrained")
        _saving.warn_unless_loadable(self._state)
        self._save(self._state.model.save_pretrained, True, folder)

    def resume(self, folder: str | os.PathLike[str]) -> None:
        """Loads what :meth:`save` has written beside the model, with any number of ranks. The model must come from the same folder.

        On a replacement it does nothing, because that gets the present state from the others.
        """
        self._refuse_in_block("resume")
        if not self._model.repairer.others_train:
            self._coordinator.fill()
            _saving.resume(self._state, pathlib.Path(folder).expanduser())

    def _save(
        self,
        plain: Callable[..., Any],
        training: bool,
        /,
        save_directory: str | os.PathLike[str],
        **options: Any,
    ) -> None:
        if self._state.layers[0].whole:  # the writer has come here from a wrapper's save_pretrained
            plain(save_directory, **options)
            return
        if options.get("state_dict") is not None or options.get("push_to_hub"):
            raise ValueError("serry.transformers: save_pretrained takes no state_dict or push_to_hub")
        is_main, folder = bool(options.pop("is_main_process", True)), pathlib.Path(save_directory).expanduser()
        model, write = self._model, functools.partial(plain, **options)
        in_block = self._coordinator.blocks.has(model.index)
        target = zlib.crc32(os.fsencode(folder.absolute())) if in_block else 0  # there, each folder gets its own save
        while True:
            with (
                contextlib.suppress(Interrupted),
                self._coordinator.turn(Call(Kind.SAVE, model.index, training, target)),
            ):
                model.check_replicas(". The model is not saved. All ranks must make this call before they end")
                if (writer := _saving.choose_writer(self._team, is_main)) is not None:
                    _saving.save(
                        self._team, self._state, model.repairer.placement, writer, folder, write, training
                    )
                return

    def _run(self, index: int, x: torch.Tensor, ids: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        model, layer = self._model, self._state.layers[index]
        call = model.announce(index, x, ids)
        tokens = (
            x.reshape(-1, call.hidden),
            ids.reshape(-1, call.top_k).long(),
            weights.reshape(-1, call.top_k).float(),
        )
        if not torch.is_grad_enabled():
            return self._coordinator.infer(model, call, tokens).view(x.shape)
        trained = [t for t in (x, weights, *layer.module.parameters(), *layer.adapters.parameters()) if t.requires_grad]
        if not self._coordinator.blocks.has(model.index) or self._team.size == 1:
            model.open_step()  # also if only later layers are trained
            if trained:
                return self._differentiate(call._replace(kind=Kind.DIFFERENTIATE), tokens).view(x.shape)
        out = self._coordinator.infer(model, call, tokens).view(x.shape)
        return _guards.without_gradient(out, trained) if trained else out

    def _differentiate(self, call: Call, tokens: Tokens) -> torch.Tensor:
        with self._coordinator.turn(call):
            self._model.check_step()
            with self._guard.through_stand_ins(self._state.layers[call.layer]):
                out = self._model.differentiate(call, tokens)
        out.register_hook(lambda _: setattr(self._guard, "unreduced", True))
        return out

    def _fill_before_forward(self) -> None:
        """Has a replacement filled before the model reads its first weight, wherever the program enters it."""
        coordinator = self._coordinator

        @torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
        def fill_while_tracing() -> bool:
            """A graph may read the weights before its first operator, and removing the hooks would make it compile again."""
            with torch._guards.tracing(None):  # or torch would take the arriving tensors for fake ones
                coordinator.fill()
            hooks.clear()
            return True

        def fill(*_: Any) -> None:
            if torch.compiler.is_compiling():
                fill_while_tracing()
            elif hooks:
                while hooks:
                    hooks.pop().remove()
                coordinator.fill()

        skip_frames(fill)  # the compiler then sees it only inside a function that it traces
        hooks = [part.register_forward_pre_hook(fill) for part in self._state.model.modules()]
