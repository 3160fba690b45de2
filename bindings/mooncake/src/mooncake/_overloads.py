"""The short forms of ProcessGroup's methods, such as ``group.allreduce(tensor)``.

torch defines them in C++, and a Python subclass that overrides a method hides them. Each function here takes the arguments of a short
form and returns those of the full form: lists of tensors, and an options object.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
from torch._C import _distributed_c10d as c10d

Arguments = tuple[Any, ...]
Timeout = timedelta | None
_SUM = c10d.ReduceOp.SUM


def also(short: Callable[..., Arguments]) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Decorates a method so that it accepts a short form too. A call that passes an options object is in the full form."""

    def decorate(method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(self: Any, *args: Any, **kwargs: Any) -> Any:
            if "opts" in kwargs or args and type(args[-1]).__name__.endswith("Options"):
                return method(self, *args, **kwargs)
            return method(self, *short(*args, **kwargs))

        return call

    return decorate


def _options(kind: Any, timeout: Timeout, **fields: Any) -> Any:
    options = kind()
    for name, value in fields.items():
        setattr(options, name, value)
    if timeout is not None:
        options.timeout = timeout
    return options


def _list(tensors: Any) -> Any:
    return [tensors] if isinstance(tensors, torch.Tensor) else tensors


def _lists(tensors: Any) -> Any:
    return [tensors] if tensors and isinstance(tensors[0], torch.Tensor) else tensors


def allreduce(tensor: Any = None, op: Any = _SUM, timeout: Timeout = None, *, tensors: Any = None) -> Arguments:
    return _list(tensor if tensors is None else tensors), _options(c10d.AllreduceOptions, timeout, reduceOp=op)


def reduce(tensor: Any, root: int = 0, op: Any = _SUM, timeout: Timeout = None) -> Arguments:
    return _list(tensor), _options(c10d.ReduceOptions, timeout, rootRank=root, reduceOp=op)


def broadcast(tensor: Any, root: int = 0, timeout: Timeout = None) -> Arguments:
    return _list(tensor), _options(c10d.BroadcastOptions, timeout, rootRank=root)


def barrier(timeout: Timeout = None) -> Arguments:
    return (_options(c10d.BarrierOptions, timeout),)


def allgather(output_tensors: Any, input_tensor: Any, timeout: Timeout = None) -> Arguments:
    return _lists(output_tensors), _list(input_tensor), _options(c10d.AllgatherOptions, timeout)


def gather(output_tensors: Any, input_tensor: Any, root: int = 0, timeout: Timeout = None) -> Arguments:
    return _lists(output_tensors), _list(input_tensor), _options(c10d.GatherOptions, timeout, rootRank=root)


def scatter(output_tensor: Any, input_tensors: Any, root: int = 0, timeout: Timeout = None) -> Arguments:
    return _list(output_tensor), _lists(input_tensors), _options(c10d.ScatterOptions, timeout, rootRank=root)


def reduce_scatter(output: Any, input: Any, op: Any = _SUM, timeout: Timeout = None) -> Arguments:
    return _list(output), _lists(input), _options(c10d.ReduceScatterOptions, timeout, reduceOp=op)


def alltoall(output: Any, input: Any, timeout: Timeout = None) -> Arguments:
    return output, input, _options(c10d.AllToAllOptions, timeout)


def all_to_all_single(output: Any, input: Any, output_split_sizes: Any, input_split_sizes: Any, timeout: Timeout = None) -> Arguments:
    return output, input, output_split_sizes, input_split_sizes, _options(c10d.AllToAllOptions, timeout)
