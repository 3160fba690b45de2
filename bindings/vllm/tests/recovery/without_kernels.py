"""Lets vLLM accept a fault-tolerant group on CPUs. The executor of scripted_executor.py needs no Triton."""

from unittest import mock

from vllm.entrypoints.cli import serve  # noqa: F401
from vllm.platforms.cpu import CpuPlatform

check = CpuPlatform.check_and_update_config


def check_without_kernels(config):
    with mock.patch("vllm.triton_utils.HAS_TRITON", True):
        check(config)


CpuPlatform.check_and_update_config = staticmethod(check_without_kernels)
