"""Records the writes of a vLLM process, and injects faults into them. Files in the folder SERRY_TEST_HOOKS control it:

writes    gets the return code, the bytes and the seconds of each write
flip      one byte of the next write is changed
pause     the next write stops when half of it has arrived, creates the file paused, and goes on when pause is removed
"""

import ctypes
import os
import pathlib
import runpy
import time

from mooncake.engine import TransferEngine

runpy.run_path(str(pathlib.Path(__file__).parents[4] / "examples/vllm/cpu/sitecustomize.py"))

folder = pathlib.Path(os.environ["SERRY_TEST_HOOKS"])
original = TransferEngine.batch_transfer_sync_write


def write(self, peer, sources, targets, lengths):
    if (folder / "flip").exists():
        (folder / "flip").unlink()
        copy = bytearray(ctypes.string_at(sources[0], lengths[0]))
        copy[3] = 0x44  # the top byte of the first float32, which makes it 512 or more
        sources = [ctypes.addressof(ctypes.c_char.from_buffer(copy)), *sources[1:]]
    if (folder / "pause").exists():
        assert original(self, peer, sources, targets, [n // 2 for n in lengths]) == 0
        (folder / "paused").touch()
        while (folder / "pause").exists():
            time.sleep(0.01)
        (folder / "paused").unlink()
    start = time.monotonic()
    code = original(self, peer, sources, targets, lengths)
    with (folder / "writes").open("a") as log:
        log.write(f"{code} {sum(lengths)} {time.monotonic() - start}\n")
    return code


TransferEngine.batch_transfer_sync_write = write
