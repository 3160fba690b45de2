"""The stream plugins of serry-vllm and serry-sglang, without serry's native library.

If one of those packages is installed too, its plugin runs, whichever entry point the engine picks.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import importlib.util
import logging


def register_vllm() -> None:
    """vLLM calls this in each of its processes."""
    full = importlib.util.find_spec("serry_vllm")
    importlib.import_module("serry_vllm._resume" if full else "serry_streams._vllm").register()


def register_sglang() -> None:
    """SGLang calls this in each of its processes."""
    full = importlib.util.find_spec("serry_sglang")
    importlib.import_module("serry_sglang" if full else "serry_streams._sglang").register()


def _warn_of_other_releases() -> None:
    """Runs on import, because an engine imports every plugin but calls only one of each name."""
    for name in "serry-vllm", "serry-sglang":
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            theirs, ours = map(importlib.metadata.version, (name, "serry-streams"))
            if theirs != ours:
                message = "%s %s runs in place of serry-streams %s: upgrade both, or uninstall one"
                logging.getLogger(__name__).warning(message, name, theirs, ours)


_warn_of_other_releases()
