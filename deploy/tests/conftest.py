import pathlib
import sys

sys.path.append(str(pathlib.Path(__file__).parents[2] / "bindings" / "python" / "tests"))  # loopback.py
sys.path.append(str(pathlib.Path(__file__).parents[2] / "bindings" / "engines" / "tests"))  # installs.py


def pytest_configure(config):
    config.addinivalue_line("markers", "long: needs the engines or Kubernetes; runs only when asked for (-m long)")
    config.option.markexpr = config.option.markexpr or "not long"
