"""Adds a byte to $SLOW_FOLDER/PID.rows for each row of a rank's experts, and slows them down while PID.slow exists."""

import os
import pathlib
import sys
import time


class PatchLayer:
    """An import hook that finds nothing. It only waits until a worker joins the other ranks."""

    def find_spec(self, name, path, target=None):
        if name != "serry_vllm._rounds":
            return
        from serry_vllm._layer import Layer

        compute, base = Layer._compute, pathlib.Path(os.environ["SLOW_FOLDER"], str(os.getpgid(0)))

        def slowly(layer, rows, slots):
            with base.with_suffix(".rows").open("ab") as counter:
                counter.write(bytes(len(rows)))
            if base.with_suffix(".slow").exists():
                time.sleep(0.02 * len(rows))
            return compute(layer, rows, slots)

        Layer._compute = slowly


sys.meta_path.insert(0, PatchLayer())
