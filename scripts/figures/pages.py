"""Writes the tables of the result files into the pages, between their markers."""

import json
import os
import re
from pathlib import Path
from typing import Any

from .benchmark import Table
from .reliability import HOST_CUT_OFF, NEXT_STEP, WITH_REPAIR

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "docs/results"
BLOCK = re.compile(r"(?s)(<!-- figures: ([\w-]+)(?:\.(\w+))? -->\n).*?(?=<!-- end -->)")


def load(name: str) -> Any:
    return json.loads((RESULTS / f"{name}.json").read_text())


def save(name: str, result: dict[str, Any]) -> None:
    """Writes a result file, with one line for each row of its tables."""
    text = json.dumps(result, indent=1, ensure_ascii=False)
    text = re.sub(r"(?<=\[)\n {4}|\n {3}(?=\])", "", text).replace(",\n    ", ", ")
    (RESULTS / f"{name}.json").write_text(text + "\n")


def markdown(table: Table) -> str:
    header, *rows = (f"| {' | '.join(cells)} |\n" for cells in table)
    return "".join([header, "|---" + "|--:" * (len(table[0]) - 1) + "|\n", *rows])


def row(name: str, label: str, part: str = "main") -> dict[str, str]:
    """Returns the cells of a row by their columns."""
    header, *rows = load(name)["tables"][part]
    return dict(zip(header, {cells[0]: cells for cells in rows}[label], strict=True))


def beside_gloo(label: str, link: str) -> list[str]:
    time, ratio = row("collectives", f"all_reduce, {link}", "gloo")["256 KiB"].rstrip(")").split(" (")
    return [label, time, f"{ratio} times gloo's time"]


def decoding(label: str) -> list[str]:
    """The label ends with the number of sequences."""
    cells = row("granite", f"bfloat16, {label.rpartition(', ')[2]}")
    gloo, alone = (cells[f"{peer} (ratio)"].split()[0] for peer in ("over gloo", "one process"))
    return [label, f"{cells['serry']} tokens/s", f"{gloo} over gloo, and {alone} in one process with both cores"]


def headlines() -> str:
    kill, host = row("failover", NEXT_STEP), row("scenarios", HOST_CUT_OFF)
    step, remote = row("ep", "128"), row("ep", "128, TCP")
    stream, get = row("vllm-store", "4,000 tokens"), row("store", "get 64 x 2 MiB")
    reliability, benchmarks = "docs/design/reliability.md", "docs/design/benchmarks.md"
    killed = f"[From `kill -9` of a rank to the survivors' next step]({reliability}#recovery-time), 4 ranks"
    repaired = f"[The whole pause with repair]({reliability}#recovery-time): 58 layers of 256 tiny experts, 32 ranks on 2 cores, median"
    repair, calm = row("repair", WITH_REPAIR), row("repair", "without a fault")
    cut_off = f"[From the loss of a host's network to the others' next operation]({reliability}#fault-injection)"
    stepping = "[Dispatch and combine](docs/reference/ep.md#speed), 128 tokens in f32, 2 ranks, shared memory"
    paused = "[The pause of a stream whose instance is killed](docs/guides/vllm-store.md), 4,000 tokens"
    getting = "[Getting 64 blocks of 2 MiB from the store](docs/reference/store.md#speed), over TCP"
    beside_mpi = (stepping, step), ("The same over TCP", remote)
    crowded = "[A step of one token](docs/design/algorithms.md#cost-of-a-rank), 32 ranks on 4 hosts that share 2 cores"
    large = row("large-group", "32")
    two, four = (row("collectives", f"{ranks} ranks, Go or C, beside MPI") for ranks in (2, 4))
    table = [
        ["case", "result", "for comparison"],
        decoding("[Granite 1B in transformers](docs/reference/transformers.md#speed), 2 ranks, bfloat16, 1 sequence"),
        decoding("The same, 16 sequences"),
        [f"{killed}, median", kill["p50"], f"the slowest took {kill['max']}"],
        [repaired, repair["p50"], f"without a fault, steps are up to {calm['p50']} apart"],
        [cut_off, host["longest time"], "1 s of that is the heartbeat limit"],
        *([label, cells["serry"], f"{cells['serry/MPI']} times MPI's time"] for label, cells in beside_mpi),
        [crowded, large["a step of one token"], f"{large['serry/MPI']} times MPI's time over TCP"],
        beside_gloo(f"[all_reduce from torch]({benchmarks}#beside-gloo), 256 KiB, 2 ranks, shared memory", "shared memory"),
        beside_gloo("The same over TCP", "TCP"),
        [paused, stream["with the store"], f"{stream['without it']} without serry's store, which saves the prefill"],
        [getting, f"{get['serry']} GB/s", f"{get['ratio']} times Mooncake's speed"],
    ]
    return (
        f"{markdown(table)}\nSmall collectives, and most over TCP, are"
        f" [slower than MPI's]({benchmarks}#where-serry-is-slower-and-why).\n"
        f"With a core for each rank, the median case takes {two['median']} times MPI's time,"
        f" and the worst {two['worst']} times ({two['the worst case']}).\n"
        f"With more ranks than cores, the median is {four['median']},"
        f" and the worst {four['worst']} ({four['the worst case']})."
    )


def render(page: Path) -> str:
    """Returns the text of a page with current tables."""

    def block(match: re.Match[str]) -> str:
        marker, name, part = match.groups("main")
        if name == "headlines":
            return f"{marker}{headlines()}\n\n"
        result, link = load(name), os.path.relpath(RESULTS / f"{name}.json", page.parent)
        source = f"{result['processor']}, {result['cores']} cores: [commands]({link})."
        return f"{marker}{markdown(result['tables'][part])}\n{source}\n\n"

    return BLOCK.sub(block, page.read_text())


def pages() -> list[Path]:
    return [ROOT / "README.md", *ROOT.glob("docs/*/*.md"), *ROOT.glob("examples/*/*.md")]
