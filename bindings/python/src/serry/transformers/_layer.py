"""One module of experts in a model, of which this rank holds some."""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from . import _exact
from ._adapters import Adapters, watch_wrappers
from ._retry import Counts

_log = logging.getLogger("serry.transformers")


class Layer:
    """Wraps a module that has transformers' common interface for experts: its tensors have one row for each expert that it holds."""

    def __init__(self, name: str, module: Any) -> None:
        self.module, self.experts = module, int(module.num_experts)
        self.held: Sequence[int] = range(self.experts)
        self.adapters = Adapters(self.experts)
        self.attached = self.whole = False
        self.capacity = 0
        """How many ranks its group can have."""
        self.loads = 0
        """How often load_state_dict has written the experts since attach."""
        own = [*module.named_parameters(), *module.named_buffers()]
        self._paths = [path for path, t in own if t.dim() > ("." in path) and len(t) == self.experts]
        self._forward = functools.partial(type(module).forward, module)
        self._plain_forward = functools.partial(inspect.unwrap(type(module).forward), module)
        self.signature = inspect.signature(self._plain_forward)
        if (
            not self._paths
            or len(self.signature.parameters) != 3
            or any(hasattr(t, "device_mesh") for _, t in own)
        ):
            raise ValueError(
                f"serry.transformers: {name} must have plain tensors with a row for each expert, and a forward that takes the hidden "
                "states, the experts and their weights. It cannot be combined with FSDP or a distributed_config"
            )
        module.serry_layer = self
        watch_wrappers()

    def attach(self, forward: Callable[..., torch.Tensor]) -> None:
        """Gives the module another forward method, and a state_dict() that names the experts."""
        self.module.forward, self.attached = forward, True
        self.module.register_state_dict_post_hook(functools.partial(self._split))
        self.module.register_load_state_dict_pre_hook(self._join)

    def tensors(self) -> list[torch.Tensor]:
        """Returns the tensors that have a row for each held expert."""
        return [functools.reduce(getattr, path.split("."), self.module) for path in self._paths]

    @contextlib.contextmanager
    def replaced(self, stand_ins: Mapping[torch.Tensor, torch.Tensor]) -> Iterator[None]:
        """Puts other tensors in the place of some parameters and buffers."""
        tables = [table for m in self.module.modules() for table in (m._parameters, m._buffers)]
        places = [(table, name, t) for table in tables for name, t in table.items() if t in stand_ins]
        try:
            for table, name, t in places:
                table[name] = stand_ins[t]
            yield
        finally:
            for table, name, t in places:
                table[name] = t

    @contextlib.contextmanager
    def made_whole(self, tensors: Mapping[torch.Tensor, torch.Tensor]) -> Iterator[None]:
        """Makes the module look as it did before parallelize, given the whole version of each tensor."""
        held, self.whole = self.held, True
        self.hold(range(self.experts))
        try:
            with self.replaced(tensors):
                yield
        finally:
            self.whole = False
            self.hold(held)

    def hold(self, experts: Sequence[int]) -> None:
        """Records which experts the rows of the tensors now are."""
        self.held, self.adapters.held, self.module.num_experts = experts, experts, len(experts)

    def compute(self, adapters: int, bit_identical: bool, rows: torch.Tensor, counts: Counts) -> torch.Tensor:
        """Returns the results for rows that are grouped by expert, and within that by source.

        With bit_identical, on a CPU and without gradients, the bits of a source's rows depend on no other source.
        """
        if not len(rows):
            return rows
        exact, totals = bit_identical and rows.is_cpu and not torch.is_grad_enabled(), [*map(sum, counts)]
        stand_ins = self.adapters.apply(adapters, totals, exact)
        with self.replaced(stand_ins) if stand_ins else contextlib.nullcontext():
            if not exact:
                if bit_identical and not rows.is_cpu:
                    _warn_of_changing_bits(rows.device.type)
                ids = torch.repeat_interleave(torch.tensor(totals, device=rows.device), output_size=len(rows))
                return self._forward(rows, ids[:, None], rows.new_ones((len(rows), 1))).to(rows.dtype)
            expert, results = _exact.experts_of(self.module, self._plain_forward), []
            used = [index for index, total in enumerate(totals) if total]
            for index, own in zip(used, rows.split_with_sizes([totals[i] for i in used]), strict=True):
                results += _exact.by_source(expert(index), own, counts[index], self.capacity)
            return torch.cat(results).to(rows.dtype)

    def _split(self, _: Any, state: dict[str, Any], prefix: str, __: Any) -> None:
        """Gives each expert an entry of its own in state_dict(). Under one name, a checkpoint would take all ranks' tensors for equal."""
        for path in () if self.whole else self._paths:
            if (rows := state.pop(prefix + path, None)) is not None:
                state.update(
                    (f"{prefix}{path}.{expert}", row) for expert, row in zip(self.held, rows, strict=True)
                )

    def _join(self, _: Any, state: dict[str, Any], prefix: str, *__: Any) -> None:
        """Lets load_state_dict take those entries, or the tensors of a whole model."""
        self.loads += any(name.startswith(prefix) for name in state)
        for name in (prefix + path for path in self._paths):
            rows = {
                expert: row
                for expert in range(self.experts)
                if (row := state.pop(f"{name}.{expert}", None)) is not None
            }
            if name in state and len(state[name]) == self.experts:
                state[name] = state[name][list(self.held)]
            elif name in state or rows and not rows.keys() >= set(self.held):
                raise RuntimeError(
                    f"serry.transformers: the state lacks experts of {name} that this rank holds; load a whole model"
                )
            elif rows:
                state[name] = torch.stack([rows[expert] for expert in self.held])


@functools.cache
def _warn_of_changing_bits(device: str) -> None:
    """Warns once. It uses the log, because a Python warning may be raised, which would count as an expert's error."""
    _log.warning(
        "serry.transformers: bit_identical has no effect on %s, so the loss of a rank can change the last bits of "
        "the logits. Pass bit_identical=False to parallelize to turn off this warning",
        device,
    )


def layers_of(model: Any) -> list[Layer]:
    """Returns the modules of experts in a model. It raises ValueError if there are none."""
    modules = [
        (name, m)
        for name, m in model.named_modules()
        if _is_experts(m) and not any(map(_is_experts, m.children()))
    ]
    if not modules:
        raise ValueError(
            f"serry.transformers: {type(model).__name__} has no module with the experts interface of transformers 5"
        )
    layers = [getattr(module, "serry_layer", None) or Layer(name, module) for name, module in modules]
    for layer, (name, _) in zip(layers, modules, strict=True):
        if layer.experts != layers[0].experts:
            raise ValueError(
                f"serry.transformers: {name} has {layer.experts} experts, but {modules[0][0]} has {layers[0].experts}"
            )
    return layers


def _is_experts(module: Any) -> bool:
    """It is also true for a wrapper that forwards the attributes of such a module."""
    return all(hasattr(module, name) for name in ("has_gate", "is_transposed", "num_experts"))


def stack(rows: Mapping[int, torch.Tensor], experts: Sequence[int], like: torch.Tensor) -> torch.Tensor:
    """Returns the rows of some experts as one new tensor."""
    return (
        torch.stack([rows[expert] for expert in experts]) if experts else like.new_empty((0, *like.shape[1:]))
    )


def replace_data(tensor: torch.Tensor, data: torch.Tensor) -> None:
    """Gives a parameter other data and another shape. It stays the same object, which optimizers refer to."""
    tensor.grad = None
    if (
        tensor.requires_grad
    ):  # only a change of type makes autograd forget the old shape, which an earlier graph keeps alive
        tensor.data = data.new_empty(0, dtype=torch.float64 if data.dtype != torch.float64 else torch.float32)
    tensor.data = data
