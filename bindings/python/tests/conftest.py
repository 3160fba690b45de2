"""Options of the tests:  pytest --backend gloo  runs them with gloo, which shows that it is they that are right."""

import pytest

import ranks
import rdma_devices


def pytest_addoption(parser):
    parser.addoption("--backend", default=ranks.BACKEND, choices=["serry", "gloo"], help="the backend under test")


def pytest_configure(config):
    config.addinivalue_line("markers", "long: takes minutes; runs only when asked for (-m long)")
    config.addinivalue_line("markers", "serry: tests what gloo does not have")
    config.addinivalue_line("markers", "torchft: needs a Python for which torchft has a build")
    config.addinivalue_line("markers", "gpu: uses the simulated CUDA driver, or real GPUs with SERRY_TEST_GPU=1")
    config.option.markexpr = config.option.markexpr or "not long"
    ranks.BACKEND = config.getoption("--backend")
    if ranks.BACKEND == "serry":
        try:
            import serry._build
        except ImportError:
            pytest.exit("serry is not installed here: 'make python' does it, and build/venv/bin/python runs the tests", returncode=4)
        serry._build.adapter()  # if it has to be compiled, then once and here, not by every rank
    if rdma_devices.IN_VM:  # an emulated guest would need minutes for all that warm.py imports
        ranks.PRELOAD = ["pytest", "serry"]
    ranks.serve()  # now: it imports torch while the tests are collected


def pytest_collection_modifyitems(items):
    for item in items:
        if ranks.BACKEND != "serry" and item.get_closest_marker("serry"):
            item.add_marker(pytest.mark.skip(reason="gloo does not have this"))
