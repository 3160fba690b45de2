"""A parallelized layer as one custom operator, so that a model without gradients compiles to one graph.

The graph has neither the experts' weights nor their placement. A loss or a replacement therefore needs no new compilation.
"""

from __future__ import annotations

import inspect
import itertools
import weakref
from collections.abc import Callable
from typing import Any

import torch

from .._tracing import hidden

Run = Callable[[torch.Tensor, torch.Tensor, torch.Tensor], torch.Tensor]

_layers: weakref.WeakValueDictionary[int, Run] = weakref.WeakValueDictionary()
_keys = itertools.count()

# A step waits for other ranks on the host, so it cannot be part of a CUDA graph.
_library = torch.library.Library("serry", "FRAGMENT")
_library.define(
    "experts(Tensor x, Tensor ids, Tensor weights, Tensor key, ScalarType? autocast) -> Tensor", tags=[torch.Tag.cudagraph_unsafe]
)


def _experts(x: torch.Tensor, ids: torch.Tensor, weights: torch.Tensor, key: torch.Tensor, autocast: torch.dtype | None) -> torch.Tensor:
    """A compiled graph runs without the caller's autocast, so that is an argument."""
    with torch.no_grad(), torch.autocast(x.device.type, autocast, enabled=autocast is not None):
        out = _layers[int(key)](x, ids, weights)
    return out.contiguous() if out.numel() else x.new_empty(x.shape)  # it must not be a view of x


_library.impl("experts", _experts, "CompositeExplicitAutograd")
torch.library.register_fake("serry::experts", lambda x, *_: x.new_empty(x.shape), lib=_library)


def forward_of(run: Run, signature: inspect.Signature) -> Callable[..., torch.Tensor]:
    """Returns the forward method for a module of experts. Models have different names for its three arguments.

    Layers that are compiled one by one share their graph. That needs a closure, and a key that is a tensor.
    """
    names, eagerly, number = tuple(signature.parameters), hidden(run), next(_keys)
    _layers[number] = run
    with torch.inference_mode(False):
        key = torch.tensor(number, device="cpu")

    def forward(*args: Any, **kwargs: Any) -> torch.Tensor:
        if len(args) + len(kwargs) != len(names):
            raise TypeError(f"serry.transformers: the experts take the arguments {names}")
        x, ids, weights = *args, *(kwargs[name] for name in names[len(args) :])
        if torch.is_grad_enabled() or not torch.compiler.is_compiling():
            return eagerly(x, ids, weights)
        kind = x.device.type
        autocast = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None
        out: torch.Tensor = torch.ops.serry.experts(x, ids, weights, key, autocast)
        return out

    return forward
