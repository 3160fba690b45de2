"""The check of the fences in the lanes' PTX."""

import re
import runpy
from pathlib import Path

script = runpy.run_path(str(Path(__file__).parents[1] / "ptx.py"))
broken, PTX = script["broken_orderings"], (script["KERNELS"] / "lanes.ptx").read_text()


def test_each_fence_is_needed():
    assert not broken(PTX)
    fences = list(re.finditer(r"fence\.sc\.sys;", PTX))
    assert len(fences) >= 10
    for fence in fences:
        assert broken(f"{PTX[: fence.start()]}fence.sc.gpu;{PTX[fence.end() :]}"), f"line {PTX.count(chr(10), 0, fence.start()) + 1}"


def test_the_gate_must_announce_before_it_looks():
    announce, look = (re.search(rf".*// {name}", PTX)[0] for name in ("completing", "decision"))
    assert broken(PTX.replace(announce, "swapped").replace(look, announce).replace("swapped", look))
