import pathlib
import sys

sys.path.append(str(pathlib.Path(__file__).parents[2] / "mooncake" / "tests"))  # sglang_servers.py
sys.path.append(str(pathlib.Path(__file__).parents[2] / "python" / "tests"))  # loopback.py
sys.path.append(str(pathlib.Path(__file__).parents[2] / "engines" / "tests"))  # the harness


def pytest_configure(config):
    config.addinivalue_line("markers", "long: takes minutes; runs only when asked for (-m long)")
    config.option.markexpr = config.option.markexpr or "not long"
