import pathlib
import sys

sys.path.append(str(pathlib.Path(__file__).parents[2] / "bindings" / "engines" / "tests"))  # the harness


def pytest_configure(config):
    config.addinivalue_line("markers", "long: installs packages or engines; runs only when asked for (-m long)")
    config.option.markexpr = config.option.markexpr or "not long"
