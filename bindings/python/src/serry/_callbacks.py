"""Callbacks on the futures of collectives, run so that every rank issues collectives in the same order.

A callback may issue collectives, as PowerSGD's DDP hook does. When it runs depends on timing, so each callback reserves a position in
the order of collectives when it is attached. ``bindings/torch/order.hpp`` holds later collectives back until it has returned.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from . import _private

_Plain = torch._C.Future
Callback = Callable[[Any], Any]
Groups = list[tuple[int, int]]

# The adapter. install sets it before any ordered future exists.
_adapter: Any = None


class OrderedFuture(_Plain):  # type: ignore[misc, valid-type]
    """An alias of a future that depends on collectives of the given groups, each a pair of handles: world and group."""

    def __init__(self, future: Any, groups: Groups) -> None:
        super().__init__([])
        _adapter.alias_future(self, future)
        self._groups = groups

    def then(self, callback: Callback, *args: Any, **kwargs: Any) -> OrderedFuture:
        return OrderedFuture(_attach(lambda future, run: _Plain.then(future, run, *args, **kwargs), self, callback), self._groups)

    def add_done_callback(self, callback: Callback, *args: Any, **kwargs: Any) -> None:
        _attach(lambda future, run: _Plain.add_done_callback(future, run, *args, **kwargs), self, callback)


def install(native: Any) -> None:
    """Makes the adapter's works, and torch.futures.collect_all of their futures, return ordered futures."""
    global _adapter
    _adapter = native

    def get_future(work: Any, *args: Any, **kwargs: Any) -> Any:
        return _ordered(dist.Work.get_future(work, *args, **kwargs), work._groups)

    native.PendingWork.get_future = native.CoalescedWork.get_future = get_future
    _order_collect_all()


def _order_collect_all() -> None:
    """Replaces the function behind torch.futures.collect_all. Its result is unchanged unless one of the futures is serry's."""
    plain: Any = getattr(torch._C, "_collect_all", None)
    changed = "torch._C._collect_all", "callbacks on the result of torch.futures.collect_all must not issue collectives"
    if not callable(plain):
        _private.step_aside(*changed)
        return

    def collect_all(*args: Any, **kwargs: Any) -> Any:
        result = plain(*args, **kwargs)
        lists = [a for a in (*args, *kwargs.values()) if isinstance(a, list | tuple)]
        groups = [g for futures in lists for f in futures if isinstance(f, OrderedFuture) for g in f._groups]
        if groups and not isinstance(result, _Plain):
            _private.step_aside(*changed)
            return result
        return _ordered(result, groups)

    torch._C._collect_all = collect_all


def then_unordered(future: Any, callback: Callback) -> Any:
    """Like ``future.then``, for a callback that issues no collective. It holds nothing back."""
    return _ordered(_Plain.then(future, callback), getattr(future, "_groups", []))


def _ordered(future: Any, groups: Groups) -> Any:
    return OrderedFuture(future, groups) if groups else future


def _attach(attach: Callable[[Any, Callback], Any], future: OrderedFuture, callback: Callback) -> Any:
    """Attaches a callback with torch's ``then`` or ``add_done_callback``, and returns what that returns."""
    if not callable(callback):
        raise TypeError(f"the callback of a future must be callable, not {type(callback).__name__}")
    reservation = _adapter.Reservation(future._groups)

    def run(_: Any) -> Any:
        with reservation:
            with contextlib.suppress(Exception):  # the callback gets the error from the future
                future.wait()  # orders this thread's device streams after the result
            return callback(future)

    if future.done():
        return attach(future, run)

    def open_gate(_: Any) -> None:
        # An earlier callback that has not returned may be queued behind this one on this thread, and this one may have to wait for it.
        if reservation.first:
            gate.set_result(None)
        else:
            threading.Thread(target=gate.set_result, args=(None,), name="serry callback", daemon=True).start()

    gate = _adapter.future_like(future)
    child = attach(gate, run)
    _Plain.add_done_callback(future, open_gate)
    return child
