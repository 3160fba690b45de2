"""Entry point of the ``serry`` command: replaces this process with the binary that the package ships.

This module is outside the package so that running the command does not import torch.
"""

import os
import signal
import sys
from pathlib import Path
from typing import NoReturn


def main() -> NoReturn:
    binary = Path(__file__).with_name("serry") / "serry"
    # `serry run train.py` starts the script with the Python in which serry is installed.
    os.environ.setdefault("SERRY_PYTHON", sys.executable)
    # Python ignores these signals, and exec would pass that on to the command and to the ranks it starts.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execv(binary, ["serry", *sys.argv[1:]])
    except OSError as err:
        print(f"serry: cannot run {binary}: {err.strerror}; reinstall the serry package", file=sys.stderr)
        sys.exit(127 if isinstance(err, FileNotFoundError) else 126)


if __name__ == "__main__":
    main()
