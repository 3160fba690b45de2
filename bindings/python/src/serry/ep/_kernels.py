"""The parts of DeepEP's interface that concern streams and kernels.

Work on CPU tensors has ended when its call or hook returns. On a GPU the exchange has, and small outputs are ordered on the current stream.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from .._tracing import hidden


class StreamEvent:
    """The work that was on a GPU's current stream when this was made."""

    def __init__(self, device: torch.device) -> None:
        self._stream = torch.accelerator.current_stream(device)
        self._event = self._stream.record_event()

    def current_stream_wait(self) -> None:
        torch.accelerator.current_stream(self._stream.device).wait_event(self._event)


class LazyEvent:
    """Is a StreamEvent that is recorded only when another stream waits for it, and so may cover later work too."""

    def __init__(self, device_index: int) -> None:
        self._stream = torch.accelerator.current_stream(device_index)

    def current_stream_wait(self) -> None:
        current = torch.accelerator.current_stream(self._stream.device_index)
        if current != self._stream:
            current.wait_stream(self._stream)


class EventHandle:
    """The work on the current CUDA stream, if the program uses CUDA."""

    @hidden
    def __init__(self) -> None:
        self._event = StreamEvent(torch.cuda.current_stream().device) if torch.cuda.is_initialized() else None

    @hidden
    def current_stream_wait(self) -> None:
        """Makes the current stream wait for that work."""
        if self._event is not None:
            self._event.current_stream_wait()


def event_after(tensor: torch.Tensor) -> EventOverlap:
    """Returns the event of a call that has this output."""
    return EventOverlap() if tensor.is_cpu else EventOverlap(StreamEvent(tensor.device))


def wait_for(event: EventOverlap | EventHandle | None) -> None:
    if isinstance(event, (EventOverlap, EventHandle)):
        event.current_stream_wait()


def current_stream() -> Any:
    """Returns the current CUDA stream if the program uses CUDA, and otherwise the CPU's."""
    return torch.cuda.current_stream() if torch.cuda.is_initialized() else torch.cpu.current_stream()


@dataclass
class EventOverlap:
    """The end of a dispatch or combine on its stream. As a context manager it waits at the end of the block."""

    event: Any = None
    extra_tensors: Any = None
    hook_after_wait: Callable[[], None] | None = None

    @hidden
    def current_stream_wait(self, release_handle: bool = False) -> None:
        """Makes the current stream wait for the event. release_handle has no effect: the event holds no tensors."""
        if self.event is not None:
            self.event.current_stream_wait()
        hook, self.hook_after_wait = self.hook_after_wait, None
        if hook is not None:
            hook()

    def register_hook_after_wait(self, hook_after_wait: Callable[[], None]) -> None:
        """Sets a function that the next wait calls."""
        self.hook_after_wait = hook_after_wait

    def __call__(self, release_handle: bool = False) -> EventOverlap:
        return self

    def __enter__(self) -> EventOverlap:
        return self

    def __exit__(self, *_: object) -> None:
        self.current_stream_wait()


#: Returns an EventOverlap with the defaults, without the call of its __init__.
no_event: Callable[[], EventOverlap] = functools.partial(object.__new__, EventOverlap)


class Config:
    """DeepEP's kernel settings. They have no effect, and no buffer needs a size."""

    def __init__(self, num_sms: int = 0, *chunk_sizes: int, **named_chunk_sizes: int) -> None:
        self.num_sms = num_sms

    def get_nvl_buffer_size_hint(self, hidden_bytes: int, num_ranks: int) -> int:
        """Returns 0."""
        return 0

    get_rdma_buffer_size_hint = get_nvl_buffer_size_hint


class KernelSettings:
    """The methods of a buffer that choose streams, tune kernels and size memory."""

    num_sms = 0
    stream: Any = None

    def get_comm_stream(self) -> Any:
        """Returns the stream on which the buffer communicates."""
        return self.stream or current_stream()

    def clean_low_latency_buffer(self, num_max_dispatch_tokens_per_rank: int, hidden: int, num_experts: int) -> None:
        """Does nothing: no step depends on what an earlier one has left."""

    @staticmethod
    def capture() -> EventOverlap:
        """Returns an event for the work on the current stream."""
        return EventOverlap(EventHandle() if torch.cuda.is_initialized() else None)

    @staticmethod
    def set_num_sms(new_num_sms: int) -> None:
        """Has no effect."""
        KernelSettings.num_sms = new_num_sms

    @staticmethod
    def get_dispatch_config(num_ranks: int) -> Config:
        """Returns settings without effect."""
        return Config()

    get_combine_config = get_dispatch_config

    @staticmethod
    def get_low_latency_rdma_size_hint(num_max_dispatch_tokens_per_rank: int, hidden: int, num_ranks: int, num_experts: int) -> int:
        """Returns the bytes that two steps in flight need for their results in bfloat16, with a top-k of up to 16."""
        local_experts = -(-num_experts // max(num_ranks, 1))
        return 4 * num_ranks * num_max_dispatch_tokens_per_rank * hidden * min(local_experts, 16)
