"""Tells the adapter how the program deals with losses. The rule that follows from these facts is in bindings/torch/stopping.hpp."""

from __future__ import annotations

import warnings
import weakref
from types import FrameType
from typing import Any

from _serry_plugin import variables

MODES = ("stop", "raise", "continue")
_OUR_PACKAGES = ("serry", "serry_vllm", "serry_sglang", "deep_ep", "mooncake")

of_buffers: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
"""The Failure with which an expert buffer has last raised a loss, by the default group of that time."""

_adapter: Any = None
_handled = False


def install(native: Any) -> None:
    """Passes on what the program has done before the adapter was loaded."""
    global _adapter
    _adapter = native
    if _handled:
        handled()


def handled() -> None:
    """Records that the program is written to go on after a loss."""
    global _handled
    _handled = True
    if _adapter is not None:
        _adapter.program_handles_losses()


def looked_up(frame: FrameType) -> None:
    """Records that the code of a frame has asked for RankLost. Code that does not spell the name, such as pickle's caller, is ignored."""
    code = frame.f_code
    spelled = "RankLost" in (*code.co_names, *code.co_consts) or ("*",) in code.co_consts
    if spelled and str(frame.f_globals.get("__name__")).partition(".")[0] not in _OUR_PACKAGES:
        handled()


def mode(what: str, value: object) -> Any:
    """Returns one of MODES, or raises ValueError."""
    if (name := value.strip().lower() if isinstance(value, str) else value) not in MODES:
        raise ValueError(f'{what} must be "stop", "raise" or "continue", not {value!r}')
    return name


def from_environment() -> Any:
    """Returns the mode that SERRY_ON_FAILURE names, or None."""
    value = variables.text("SERRY_ON_FAILURE")
    return mode("serry: SERRY_ON_FAILURE", value) if value else None


def chosen(on_failure: str) -> None:
    """Records the on_failure that the program has passed for a group."""
    if on_failure != "stop":
        handled()
    if (ignored := from_environment()) not in (None, on_failure):
        warnings.warn(f'serry: ignoring SERRY_ON_FAILURE={ignored} for a group that has on_failure="{on_failure}"', stacklevel=2)
