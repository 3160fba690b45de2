import os
import pathlib
import sys
from unittest import mock

import pytest

sys.path.append(str(pathlib.Path(__file__).parents[2] / "engines" / "tests"))  # the harness
sys.path.append(str(pathlib.Path(__file__).parents[2] / "python" / "tests"))  # loopback.py

import installs
import instances


def pytest_configure(config):
    config.addinivalue_line("markers", "long: takes minutes; runs only when asked for (-m long)")
    config.option.markexpr = config.option.markexpr or "not long"


@pytest.fixture(scope="session")
def resume_model(tmp_path_factory):
    """The folder of the tiny model for the tests of continued streams."""
    program = pathlib.Path(__file__).with_name("resume") / "model.py"
    return str(installs.copy_model("vllm", tmp_path_factory.mktemp("model"), program))


@pytest.fixture(scope="session")
def vllm_installed():
    installs.installed("vllm")
    if len(os.sched_getaffinity(0)) < 2:
        installs.missing("needs two cores")


@pytest.fixture(scope="module")
def eager_sampler():
    """Shortens the start of each server in a module whose models are not compiled."""
    with mock.patch.dict(os.environ, instances.EAGER_SAMPLER):
        yield
