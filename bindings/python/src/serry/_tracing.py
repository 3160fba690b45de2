"""How expert parallelism appears to torch's compiler and profiler.

The compiler must not trace calls that pass addresses to the library. The profiler shows a span for each public call, and inside
those the spans of a step's parts, which have the group and the sequence number.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any, Concatenate, NamedTuple, ParamSpec, Protocol, TypeVar

import torch

from . import _native
from ._private import step_aside

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")
_Class = TypeVar("_Class", bound=type)

profiling: Callable[[], bool] = torch.autograd._profiler_enabled


class Group(NamedTuple):
    """What a trace says of the ranks of a step."""

    name: str
    description: str
    rank: int
    size: int


class _Traced(Protocol):
    def _place(self) -> tuple[Group, int]:
        """Returns the group and the sequence number."""


_Owner = TypeVar("_Owner", bound=_Traced)


def in_span(name: str, place: tuple[Group, int], function: Callable[[], _Result]) -> _Result:
    """Calls a function in the span "serry:name", which carries its place as NCCL's operations do."""
    result: _Result = _native.load().in_span(name, place, function)
    return result


def span(name: str) -> Callable[[Callable[Concatenate[_Owner, _Arguments], _Result]], Callable[Concatenate[_Owner, _Arguments], _Result]]:
    """Runs a method in a span while a profiler runs."""

    def decorate(method: Callable[Concatenate[_Owner, _Arguments], _Result]) -> Callable[Concatenate[_Owner, _Arguments], _Result]:
        @functools.wraps(method)
        def call(owner: _Owner, /, *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result:
            if profiling():
                return in_span(name, owner._place(), functools.partial(method, owner, *args, **kwargs))
            return method(owner, *args, **kwargs)

        return call

    return decorate


def _wrap(function: Callable[..., Any], name: str | None, has_hook: bool = False) -> Any:
    def call(*args: Any, **kwargs: Any) -> Any:
        if name and profiling():
            with torch.profiler.record_function(name):
                result = function(*args, **kwargs)
        else:
            result = function(*args, **kwargs)
        if has_hook and result[-1] is not None:
            return *result[:-1], _wrap(result[-1], name and f"{name} hook")
        return result

    call._torchdynamo_disable = True  # type: ignore[attr-defined]  # the compiler breaks its graph at the call
    return call


def skip_frames(function: Callable[..., Any]) -> None:
    """Keeps the compiler from starting a graph in a function, or in anything that it calls.

    torch.compiler.disable takes seconds to import, and slows each call.
    """
    try:
        frames = torch._C._dynamo.eval_frame
        skip = frames._FrameAction.SKIP
        frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, skip))
    except (AttributeError, TypeError):
        step_aside("torch._C._dynamo.eval_frame", "serry.ep may fail under torch.compile")


skip_frames(_wrap(print, None))  # all wrappers have the same code


def hidden(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
    """Hides a function from the compiler."""
    return functools.wraps(function)(_wrap(function, None))


def public(package: str) -> Callable[[_Class], _Class]:
    """Wraps the public methods that a class defines, their receive hooks, and its properties. Only methods and hooks get a span."""

    def decorate(kind: _Class) -> _Class:
        for name, member in list(vars(kind).items()):
            if name.startswith("_") and name not in ("__init__", "__getitem__", "__iter__"):
                continue
            if inspect.isfunction(member):
                has_hook = "return_recv_hook" in inspect.signature(member).parameters
                title = None if name.startswith("_") else f"{package}.{name}"
                setattr(kind, name, functools.wraps(member)(_wrap(member, title, has_hook)))
            elif isinstance(member, property) and member.fget is not None:
                setattr(kind, name, member.getter(hidden(member.fget)))
            elif isinstance(member, functools.cached_property):
                member.func = hidden(member.func)
        return kind

    return decorate
