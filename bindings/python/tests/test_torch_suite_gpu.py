"""torch's own tests of a backend with CUDA tensors, on the simulated driver. torch_tests.toml lists them."""

import gpu_torch
import pytest
import ranks
import torch
import torch_suite
from test_torch_suite import TESTS

pytestmark = [pytest.mark.long, gpu_torch.simulated]

CASES = [(name, int(size)) for size, names in TESTS["gpu"].items() for name in names]


def run(rank, name, folder):
    gpu_torch.device(rank)
    torch._C._set_cudnn_enabled(False)  # the test bed has none
    return torch_suite.run(rank, name, folder)


@pytest.mark.parametrize(("name", "size"), CASES)
def test_cuda(name, size, tmp_path):
    torch_suite.prepare(tmp_path)
    env = gpu_torch.environment() | {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
    skipped = ranks.run(run, size, name, str(tmp_path), timeout=180, env=env, preload="warm_gpu_suite")
    assert skipped == [""] * size
