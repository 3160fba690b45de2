"""torch tensors on a GPU for tests: on the device of simulated_gpu.cpp, or with SERRY_TEST_GPU=1 on CUDA.

The test calls environment() and gives the result to its ranks, each of which calls device(rank).
"""

from __future__ import annotations

import contextlib
import functools
import os
import subprocess
import types
from collections.abc import Callable
from pathlib import Path

import gpu_driver
import pytest
import torch

TYPE = "cuda" if gpu_driver.REAL else "simgpu"
BACKEND = f"cpu:serry,{TYPE}:serry"
simulated = pytest.mark.skipif(gpu_driver.REAL, reason="needs the simulated driver")


@functools.cache
def environment() -> dict[str, str]:
    """Builds the simulated device if necessary."""
    if gpu_driver.REAL:
        assert torch.cuda.is_available(), "SERRY_TEST_GPU is set, and torch finds no GPU"
        return {}
    if not hasattr(torch.Stream, "is_capturing") or not hasattr(torch.Stream, "native_handle"):
        pytest.skip("this torch's device interface is too old for the simulated device")
    from serry import _build

    source, folder, driver = Path(__file__).with_name("simulated_gpu.cpp"), Path(torch.__file__).parent, gpu_driver.path()
    library = _build.cache_folder() / f"simulated-gpu-{torch.__version__}-{_build.digest([source])}.so"
    if not library.exists():
        library.parent.mkdir(parents=True, exist_ok=True)
        part = library.with_suffix(f".{os.getpid()}")
        flags = ["-std=c++20", "-shared", "-fPIC", f"-isystem{folder}/include", f"-I{source.parents[3]}/internal/compute/gpu",
                 f"-L{folder}/lib"]
        subprocess.run(["g++", *flags, source, driver, "-lc10", "-ltorch_cpu", "-o", part], check=True)
        part.replace(library)
    return gpu_driver.environment() | {"SERRY_TEST_TORCH_DEVICE": str(library)}


@functools.cache
def _register() -> None:
    gpu_driver.GPU(0)  # loads the library that the device is linked against
    torch.ops.load_library(os.environ["SERRY_TEST_TORCH_DEVICE"])
    torch.utils.rename_privateuse1_backend(TYPE)
    module = types.ModuleType(TYPE)
    vars(module).update(is_available=lambda: True, is_initialized=lambda: True, device_count=lambda: 8, _is_in_bad_fork=lambda: False,
                        manual_seed_all=lambda seed: None, current_device=torch.accelerator.current_device_index)  # fmt: skip
    torch._register_device_module(TYPE, module)


def device(i: int) -> torch.device:
    """Returns GPU i modulo the number of GPUs, and makes it the current one."""
    if not gpu_driver.REAL:
        _register()
    found = torch.device(TYPE, driver(i).ordinal)
    torch.accelerator.set_device_index(found.index)
    return found


@functools.cache
def driver(i: int) -> gpu_driver.GPU:
    return gpu_driver.GPU(i)


def delay(stream: torch.Stream) -> None:
    """Makes the work that follows on the current stream late. On the simulated device all work is."""
    if gpu_driver.REAL:
        with stream:
            torch.cuda._sleep(50_000_000)


def hold(stream: torch.Stream) -> Callable[[], None]:
    """Stops a stream, and returns the function that lets it go on."""
    return driver(stream.device.index).hold(stream.native_handle)


def poison(device: torch.device) -> None:
    """Gives the process's context a sticky error. On a GPU, a kernel fails an assertion."""
    if not gpu_driver.REAL:
        return driver(device.index).poison()
    with contextlib.suppress(RuntimeError), torch.Stream(device) as stream:
        torch.zeros(1, device=device)[torch.full((1,), 7, device=device)]
        stream.synchronize()
