import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "python" / "tests"))  # ranks.py and ep_reference.py

import ranks

ranks.PRELOAD = ["deep_ep"]
ranks.serve()


def pytest_configure(config):
    config.addinivalue_line("markers", "long: a slow repetition; runs only when asked for (-m long)")
    config.option.markexpr = config.option.markexpr or "not long"
