"""Runs examples/torch/split_service.py as it is, and records a checksum of the logits of each forward pass.

Arguments: the folder for the records, the example, and its flags.
"""

import os
import pathlib
import runpy
import sys
import zlib

import torch

folder, sys.argv = pathlib.Path(sys.argv[1]), sys.argv[2:]
(folder / f"pid{os.environ['RANK']}").write_text(str(os.getpid()))


def record(module, _, output):
    if type(module).__name__.endswith("ForCausalLM"):
        with (folder / f"logits{os.getpid()}").open("a") as file:
            print(zlib.crc32(output.logits.float().numpy().tobytes()), file=file)


torch.nn.modules.module.register_module_forward_hook(record)
runpy.run_path(sys.argv[0], run_name="__main__")
