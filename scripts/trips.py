"""Counts the dependent trips to a peer that a step in kernels takes, in its machine code. ptx.py calls it.

One GPU hides these trips, and the assembler may split loads that the source issues together. So this follows the scoreboards:
an instruction that waits for a load of a group ends a trip, and the group's remaining loads take another.
"""

import re
import subprocess
import tempfile
from pathlib import Path

LIMIT = 6

# The groups of loads from peers, by their names in the PTX. A warp runs one chain, after a flag has come from the peer.
CHAINS = {"dispatch": [["entries", "rows"], ["counts"]], "combine": [["results", "part"]]}

LINE_OR_INSTRUCTION = re.compile(r"//## File .*, line (\d+)|/\*[0-9a-f]{4,}\*/\s+(.*?);\s+/\* 0x\w+ \*/\s+/\* (0x\w+) \*/")


def machine_code(tools: Path, ptx: Path, architecture: str) -> str:
    """Return the disassembly, with the line of the PTX and the encoding of each instruction."""
    ptxas, nvdisasm = tools / "nvidia/cuda_nvcc/bin/ptxas", tools / "nvidia/cu13/bin/nvdisasm"
    with tempfile.NamedTemporaryFile(suffix=".cubin") as cubin:
        subprocess.run([ptxas, "--generate-line-info", "--gpu-name", architecture, "-o", cubin.name, ptx], check=True, timeout=600)
        listing = ["--print-code", "--print-line-info-ptx", "--print-instruction-encoding", cubin.name]
        return subprocess.run([nvdisasm, *listing], check=True, capture_output=True, text=True, timeout=600).stdout


def trips_of_group(code: str, lines: set[int]) -> int:
    """Return the number of trips of the loads that come from some lines of the PTX."""
    trips = line = pending = 0
    for number, instruction, high_word in LINE_OR_INSTRUCTION.findall(code):
        if number:
            line = int(number)
            continue
        control = int(high_word, 16) >> 41
        sets, awaits = control >> 5 & 7, control >> 11 & 63  # scoreboards; a load that sets 7 leaves it to a later one
        if awaits & pending:
            pending = 0
        if line in lines and "LDG" in instruction:
            trips += not pending
            pending |= 1 << sets
    return trips


def count(ptx: str, code: str) -> dict[str, int]:
    """Return the trips of each half of a step in which no warp has more than one piece of a row."""
    trips = {}
    for kernel, chains in CHAINS.items():
        own = code.split(f"\n.text.serry_lane_{kernel}:")[1].split("\n.text.")[0]
        groups = {}
        for name in (name for chain in chains for name in chain):
            lines = {i for i, line in enumerate(ptx.splitlines(), 1) if re.search(rf"\bld\..*// {name}$", line)}
            groups[name] = trips_of_group(own, lines)
            if not groups[name]:
                raise LookupError(f"the machine code of {kernel} has no load named {name}")
        trips[kernel] = 1 + max(sum(groups[name] for name in chain) for chain in chains)
    return trips
