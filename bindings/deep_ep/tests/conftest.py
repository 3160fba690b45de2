import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "python" / "tests"))  # ranks.py and ep_reference.py

import ranks

ranks.PRELOAD = ["deep_ep"]
ranks.serve()
