"""The checks of the lanes' fences, and of their trips to a peer."""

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


def test_a_wait_between_two_loads_is_another_trip():
    def instruction(line, text, sets=7, awaits=0):
        return f'//## File "x", line {line}\n/*0010*/ {text} ; /* 0x0 */\n /* {(sets << 5 | awaits << 11) << 41:#x} */\n'

    def trips(awaits):
        code = instruction(1, "LDG.E R4, [R2]", sets=2) + instruction(9, "MOV R5, R4", awaits=awaits) + instruction(2, "LDG.E R6, [R8]", 3)
        return script["trips"].trips_of_group(code, {1, 2})

    assert (trips(0), trips(1 << 1), trips(1 << 2)) == (1, 1, 2)
