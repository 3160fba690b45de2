import pathlib
import sys
from datetime import timedelta

import pytest

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "python" / "tests"))  # ranks.py
sys.path.append(str(pathlib.Path(__file__).parents[2] / "engines" / "tests"))  # the harness

import ranks

ranks.PRELOAD = ["mooncake.pg"]


def pytest_configure(config):
    config.addinivalue_line("markers", "long: a slow repetition; runs only when asked for (-m long)")
    config.addinivalue_line("markers", "gpu: uses the simulated CUDA driver, or real GPUs with SERRY_TEST_GPU=1")
    config.option.markexpr = config.option.markexpr or "not long"


class Meeting:
    """Where ranks find each other, whoever of them dies: the test serves it, as `serry run` and torchrun do. The test and its ranks also tell
    each other by it how far they are (programs.signal)."""

    def __init__(self):
        from torch.distributed import TCPStore  # here, because the tests in an emulated guest need no torch

        self.store = TCPStore("localhost", 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=30))
        self.env = {"MASTER_ADDR": "localhost", "MASTER_PORT": str(self.store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}

    def start(self, program, size, *args, env=None):
        """size processes that run program(rank, size, *args)."""
        return ranks.Ranks(program, size, size, *args, backend="mooncake-cpu", group=False, env=self.env | (env or {}))


@pytest.fixture
def meeting():
    return Meeting()
