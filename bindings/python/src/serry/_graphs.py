"""Breaks in CUDA graphs.

serry's calls wait for other ranks on the host, so they cannot be captured. The breakable graphs of vLLM and SGLang can end a segment, note
a function, and begin the next segment. A replay alternates between segments and functions. In such a capture a call of serry sends
nothing: it allocates its outputs, and notes a function that does the exchange.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch

from . import _native

Replay = Callable[[], object]

NO_BREAKS = (
    "serry: this CUDA graph cannot have breaks, which serry's calls need. Start vLLM with VLLM_USE_BREAKABLE_CUDAGRAPH=1 and"
    " -cc.cudagraph_mode=PIECEWISE, and without --enable-dbo. Start SGLang with --cuda-graph-backend-decode breakable"
    " --cuda-graph-backend-prefill disabled. On one NVLink host, SERRY_EP_KERNELS=on allows the low-latency dispatch and combine in a"
    " full graph; that has not run on a GPU. If it is on already, this call is of another kind, or a warning has said why the"
    " step cannot run in kernels"
)
NOT_A_BREAK = (
    "serry: this call cannot be part of a CUDA graph. Only collectives can, and the combines and dispatches whose outputs have a fixed"
    " size: the low-latency ones, and those with num_worst_tokens. Start vLLM with -cc.cudagraph_mode=NONE, or SGLang with"
    " --cuda-graph-backend-decode disabled --cuda-graph-backend-prefill disabled"
)


def _vllm(replay: Replay) -> bool:
    module = sys.modules.get("vllm.compilation.breakable_cudagraph")
    capture = module and module.BreakableCUDAGraphCapture.current()
    if not capture:
        return False
    armed = False  # add_eager also calls the function at once, when the segment that computes its inputs has not run
    capture.add_eager(lambda: armed and replay())
    armed = True
    return True


def _sglang(replay: Replay) -> bool:
    module = sys.modules.get("sglang.srt.model_executor.runner_backend_utils.breakable_cuda_graph.breakable_cuda_graph")
    recorder = getattr(module, "get_breakable_capture_recorder", lambda: None)()
    if recorder is None:
        return False
    recorder.end_current_segment()
    recorder.register_eager_call(replay)
    recorder.begin_next_segment()
    return True


#: Each of these adds a break if its engine is capturing on this thread, and reports whether it did.
RECORDERS: list[Callable[[Replay], bool]] = [_vllm, _sglang]


def add_break(replay: Replay) -> None:
    """Makes each replay of the graph that is being captured call a function here. It raises RuntimeError if the graph has no breaks."""
    if not any(record(replay) for record in RECORDERS):
        raise RuntimeError(NO_BREAKS)


def capturing(value: Any) -> bool:
    """Reports whether a tensor, or the first one in a list or tuple, is on a GPU whose current stream is capturing a graph."""
    return bool(_native.load().capturing(value))


def thread_is_capturing() -> bool:
    """Reports whether the current stream is capturing a graph. It does not initialise CUDA."""
    try:
        return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())
    except RuntimeError:  # the GPU has failed
        return False


def weak(value: Any) -> Any:
    """Returns a value whose GPU tensors do not keep their memory allocated.

    A break must hold its tensors like that. Otherwise each layer and each batch size would keep its own memory in the graph's pool.
    """
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(map(weak, value))
    return _native.load().weak(value) if isinstance(value, torch.Tensor) and not value.is_cpu else value
