"""Holds the model of either engine, so that a kill meets a running request however fast the engine is.

While the file "gate" in the server's folder has a number, the token at that position is not computed.
The engine then creates the file "held".
"""

import pathlib
import time

import torch

GATE, HELD = pathlib.Path("gate"), pathlib.Path("held")


def hold(module, arguments):
    if type(module).__name__.endswith("DecoderLayer") and GATE.exists():
        positions = arguments[0]
        if (positions == int(GATE.read_text())).any():
            HELD.touch()
            time.sleep(1500)
            raise TimeoutError("the test has not killed this server")


torch.nn.modules.module.register_module_forward_pre_hook(hold)
