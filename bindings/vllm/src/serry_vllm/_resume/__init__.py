"""A vLLM plugin that lets serry proxy resume a stream on another instance, as vLLM resumes a preempted request.

The API server reports each chunk of tokens that it gives to a route. After a failure, the proxy sends the same request to another
instance, with those chunks. There they pass through the detokenizer and the route again, which rebuilds the state of the parsers,
while the engine prefills them as the request's output. Nothing here depends on expert parallelism or on the device.
"""

from __future__ import annotations

import logging
import pathlib

from _serry_plugin import features

from . import hooks


def register() -> None:
    """Patches the modules of vLLM that this process uses. vLLM calls this in each of its processes."""
    import vllm

    root = pathlib.Path(vllm.__file__).parent
    misfit = f"serry-vllm does not fit vLLM {vllm.__version__} (install {hooks.TESTED})"
    features.enable(root, {__name__: hooks.features(root)}, logging.getLogger("vllm.serry"), misfit)
