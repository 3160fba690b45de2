"""The check of the fences in the lanes' PTX."""

import re
import runpy
from pathlib import Path

script = runpy.run_path(str(Path(__file__).parents[1] / "ptx.py"))
broken, PTX = script["broken_orderings"], (script["KERNELS"] / "lanes.ptx").read_text()


def test_each_fence_is_needed():
    assert not broken(PTX)
    fences = list(re.finditer(r"fence\.acq_rel\.(sys|gpu);.*", PTX))
    assert len(fences) >= 10
    for fence in fences:
        weaker = "fence.acq_rel.gpu;" if fence[1] == "sys" else "fence.acq_rel.cta;"
        assert broken(f"{PTX[: fence.start()]}{weaker}{PTX[fence.end() :]}"), f"line {PTX.count(chr(10), 0, fence.start()) + 1}"
