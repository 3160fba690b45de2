"""CUDA tensors for tests: on the test bed, or with SERRY_TEST_GPU=1 on real GPUs.

The test bed is torch's own CUDA build on the simulated driver, with the runtime and the operators of gpu_bed/.
A test calls environment() and gives the result to its ranks, each of which calls device(rank).
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import hashlib
import os
import subprocess
import warnings
from collections.abc import Callable
from pathlib import Path

import gpu_driver
import pytest
import torch

BACKEND = "cpu:serry,cuda:serry"
simulated = pytest.mark.skipif(gpu_driver.REAL, reason="needs the simulated driver")


def _compiled(name: str, *libraries: str) -> str:
    """Returns the path of the library that is made of a file in gpu_bed/. It is kept beside the driver that it is linked against."""
    source, driver, packages = Path(__file__).with_name("gpu_bed") / name, Path(gpu_driver.path()), Path(torch.__file__).parents[1]
    digest = hashlib.sha256(source.read_bytes() + source.with_name("launch.hpp").read_bytes() + torch.__version__.encode()).hexdigest()
    library = driver.with_name(f"{source.stem}-{digest[:16]}.so")
    if not library.exists():
        part = library.with_suffix(f".{os.getpid()}")
        folders = [f"-isystem{packages}/torch/include", f"-isystem{packages}/nvidia/cu13/include", f"-L{packages}/torch/lib"]
        flags = ["-std=c++23", "-Wall", "-shared", "-fPIC", "-Wl,-rpath,$ORIGIN"]
        subprocess.run(["g++", *flags, *folders, source, driver, *libraries, "-o", part], check=True)
        part.replace(library)
    return str(library)


@functools.cache
def environment() -> dict[str, str]:
    """Builds the test bed if necessary."""
    if gpu_driver.REAL:
        assert torch.cuda.is_available(), "SERRY_TEST_GPU is set, and torch finds no GPU"
        return {}
    if not (Path(torch.__file__).parents[1] / "nvidia/cu13/include/crt").exists():
        pytest.skip("the test bed needs torch for CUDA 13, and nvidia-cuda-crt")
    operators = _compiled("operators.cpp", "-lc10", "-lc10_cuda", "-ltorch_cpu")
    return gpu_driver.environment() | {"LD_PRELOAD": _compiled("runtime.cpp"), "SERRY_TEST_TORCH_OPERATORS": operators}


def device(i: int) -> torch.device:
    """Returns GPU i modulo the number of GPUs, and makes it the current one."""
    if not gpu_driver.REAL:
        torch.ops.load_library(os.environ["SERRY_TEST_TORCH_OPERATORS"])
    found = torch.device("cuda", driver(i).ordinal)
    torch.cuda.set_device(found)
    return found


@functools.cache
def driver(i: int) -> gpu_driver.GPU:
    return gpu_driver.GPU(i)


def load_a_kernel() -> None:
    """Does what a plain pybind11 extension does at its first call: it keeps the GIL and the driver's lock, and waits for the GPU."""
    library, module = ctypes.PyDLL("libcuda.so.1" if gpu_driver.REAL else gpu_driver.path()), ctypes.c_void_p()
    assert library.cuModuleLoadData(ctypes.byref(module), b".version 8.0\n.target sm_80\n.address_size 64\n") == 0


def delay(stream: torch.Stream) -> None:
    """Makes the work that follows on the current stream late. On the test bed all work is."""
    if gpu_driver.REAL:
        with stream:
            torch.cuda._sleep(50_000_000)


def handle(stream: torch.Stream) -> int:
    """Returns the CUstream. Older versions of torch have no Stream.native_handle."""
    return torch.cuda.Stream(stream_id=stream.stream_id, device_index=stream.device_index, device_type=stream.device_type).cuda_stream


def new_stream(device: torch.device) -> torch.Stream:
    """Returns a stream for a test that holds one. Those of torch's pool outnumber the hardware queues, so they may share serry's."""
    return torch.cuda.ExternalStream(driver(device.index).stream(), device)


def hold(stream: torch.Stream) -> Callable[[], None]:
    """Stops a stream, and returns the function that lets it go on. Until then, the first launch of any kernel of torch's would hang."""
    return driver(stream.device.index).hold(handle(stream))


def poisoner(device: torch.device) -> Callable[[], None]:
    """Returns a function that gives the process's context a sticky error, also beside a held stream: a kernel fails an assertion."""
    stream = new_stream(device)

    def read(index: int) -> None:
        with stream:
            torch.zeros(1, device=device)[torch.full((1,), index, device=device)]
            stream.synchronize()

    def poison() -> None:
        with contextlib.suppress(RuntimeError):
            read(7)

    read(0)  # loads the kernels
    return poison


def poison(device: torch.device) -> None:
    poisoner(device)()


class BreakableGraph:
    """A graph with breaks, like those of the engines. It is a context manager that captures on the current stream."""

    def __init__(self, pool: object = None) -> None:
        self.pool, self.parts = pool or torch.cuda.graph_pool_handle(), []

    def __enter__(self) -> BreakableGraph:
        from serry import _graphs

        _graphs.RECORDERS.append(self._add_break)
        self._begin()
        return self

    def __exit__(self, *_: object) -> None:
        from serry import _graphs

        _graphs.RECORDERS.remove(self._add_break)
        self._end()

    def _end(self) -> None:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "The CUDA Graph is empty")
            self._segment.capture_end()

    def _begin(self) -> None:
        self._segment = torch.cuda.CUDAGraph()
        self._segment.capture_begin(self.pool)
        self.parts.append(self._segment.replay)

    def _add_break(self, replay: Callable[[], object]) -> bool:
        self._end()
        self.parts.append(replay)
        self._begin()
        return True

    def replay(self) -> None:
        for part in self.parts:
            part()
