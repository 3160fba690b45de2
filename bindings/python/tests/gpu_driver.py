"""Device memory for tests of the calls that take pointers: on the simulated CUDA driver, or with SERRY_TEST_GPU=1 on the real one.

For torch tensors, see gpu_torch.py. Call use() before the library is loaded, or give environment() to the process that loads it.
"""

from __future__ import annotations

import ctypes
import functools
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

REAL = os.environ.get("SERRY_TEST_GPU") == "1"
COUNTERS = ("launches", "host_bytes", "device_bytes", "peer_bytes", "allocations", "syncs", "flushes", "live")
CALLS = ("calls", "polls", "waits", "copies", "imports", "unmaps")


@functools.cache
def path() -> str:
    """Builds the simulated driver if necessary."""
    if REAL:
        return "libcuda.so.1"
    build = Path(__file__).parents[3] / "internal/compute/gpu/gputest/build.sh"
    return (
        os.environ.get("SERRY_TEST_CUDA_LIBRARY") or subprocess.run([build], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()
    )


def environment() -> dict[str, str]:
    return {"SERRY_CUDA_DRIVER": path(), "SERRY_TEST_CUDA_LIBRARY": path()}


def use(ordinal: int = 0) -> GPU:
    """Returns a GPU, modulo their number, and has serry use the same driver in this process."""
    os.environ.update(environment())
    return GPU(ordinal)


class GPU:
    """The primary context of a GPU. Addresses and streams are integers; stream 0 is the legacy default stream."""

    def __init__(self, ordinal: int) -> None:
        self.driver = ctypes.CDLL(path())
        self.context = 0
        self.call("cuInit", 0)
        self.ordinal = ordinal % self._made("cuDeviceGetCount")
        self.context = self._made("cuDevicePrimaryCtxRetain", self.ordinal)
        self._sources: list[bytes] = []  # copies run late

    def call(self, function: str, *args: object) -> None:
        """Calls any function of the driver in the context."""
        if self.context:
            self.driver.cuCtxPushCurrent_v2(ctypes.c_uint64(self.context))
        code = getattr(self.driver, function)(*(ctypes.c_uint64(a) if isinstance(a, int) else a for a in args))
        if self.context:
            self.driver.cuCtxPopCurrent_v2(ctypes.byref(ctypes.c_uint64()))
        assert code == 0, f"{function}: CUDA error {code}"

    def _made(self, function: str, *args: object) -> int:
        out = ctypes.c_uint64()
        self.call(function, ctypes.byref(out), *args)
        return out.value

    def stream(self) -> int:
        """Returns a new non-blocking stream."""
        return self._made("cuStreamCreateWithPriority", 1, 0)

    def alloc(self, size: int) -> int:
        return self._made("cuMemAlloc_v2", max(size, 1))

    def free(self, address: int) -> None:
        self.call("cuMemFree_v2", address)

    def write(self, address: int, data: bytes, stream: int | None = None) -> None:
        """Copies data to the device. With a stream, the copy is only enqueued."""
        self._sources.append(data)
        self._copy(address, data, len(data), stream)

    def upload(self, data: bytes, stream: int | None = None) -> int:
        """Returns the address of new device memory with a copy of data."""
        address = self.alloc(len(data))
        self.write(address, data, stream)
        return address

    def download(self, address: int, size: int) -> bytes:
        """Returns what the memory holds now. It waits for no other stream."""
        out = ctypes.create_string_buffer(size)
        self._copy(out, address, size, None)
        return out.raw

    @functools.cached_property
    def _own(self) -> int:
        return self.stream()

    def _copy(self, dst: object, src: object, size: int, stream: int | None) -> None:
        if size:
            self.call("cuMemcpyAsync", dst, src, size, self._own if stream is None else stream)
        if stream is None:
            self.synchronize(self._own)

    def synchronize(self, stream: int) -> None:
        self.call("cuStreamSynchronize", stream)

    def hold(self, stream: int) -> Callable[[], None]:
        """Stops a stream after its present work, and returns the function that lets it go on."""
        gate = ctypes.c_uint32.from_address(self._made("cuMemHostAlloc", 4, 3))  # portable and mapped
        gate.value = 0
        self.call("cuStreamWaitValue32_v2", stream, ctypes.addressof(gate), 1, 0)
        return lambda: setattr(gate, "value", 1)

    # The rest needs the simulated driver.

    def counts(self) -> dict[str, int]:
        """Returns the fields of gputest.Counters and gputest.Calls."""
        values, calls = (ctypes.c_int64 * len(COUNTERS))(), (ctypes.c_int64 * len(CALLS))()
        self.driver.serry_test_counts(values)
        self.driver.serry_test_calls(calls)
        return dict(zip(COUNTERS + CALLS, [*values, *calls], strict=True))

    def memory(self) -> int:
        """Returns the bytes that this process has allocated on the GPU."""
        return self._made("serry_test_memory")

    def work(self, stream: int, seconds: float) -> None:
        """Puts work on a stream that ends so much later."""
        self.call("serry_test_work", stream, int(seconds * 1e9))

    def fail(self, function: str, code: int, after: int = 0, times: int = -1) -> None:
        """Lets a function succeed so many times, and then fail. Code 0 cancels that."""
        self.driver.serry_test_fail(function.encode(), code, after, times)

    def poison(self) -> None:
        """Gives the context a sticky error."""
        self.call("serry_test_poison")
