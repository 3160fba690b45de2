"""Refuses to start a replacement whose repairs are off. SGLang has changed then, so this relies on little of it."""

from __future__ import annotations

import functools
import re
import sys
from typing import Any

from _serry_plugin.features import OFF
from _serry_plugin.imports import patch_on_import

_REPAIRS = {"elastic_experts", "elastic_weights"}


def guard() -> None:
    if _REPAIRS & OFF.keys():
        if re.search(r"-join-mode[ =]recover", " ".join(sys.argv)):
            _refuse()
        patch_on_import(__package__, {"sglang.srt.managers.scheduler": "refusal.patch_scheduler"})


def patch_scheduler(module: Any) -> None:
    """Covers a mode that comes from a file or a program."""
    original = module.Scheduler.__init__

    @functools.wraps(original)
    def init(self: Any, *arguments: Any, **named: Any) -> None:
        if any(getattr(value, "ep_join_mode", None) == "recover" for value in (*arguments, *named.values())):
            _refuse()
        original(self, *arguments, **named)

    module.Scheduler.__init__ = init


def _refuse() -> None:
    """SGLang would only log an Exception."""
    reason = OFF[min(_REPAIRS & OFF.keys())]
    raise SystemExit(f"serry-sglang: a recovered rank would give wrong answers, because {reason}. Restart the whole group")
