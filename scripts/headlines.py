#!/usr/bin/env python3
"""Writes the README's table of performance from the figures that the manual publishes."""

from __future__ import annotations

import argparse
import re
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
RELIABILITY, BENCHMARKS = "docs/design/reliability.md", "docs/design/benchmarks.md"
EXPERTS, STORE, VLLM = "docs/reference/ep.md", "docs/reference/store.md", "docs/guides/vllm-store.md"


def find(page: str, pattern: str) -> tuple[str, ...]:
    """Returns the groups of the first match in a page."""
    match = re.search(pattern, (ROOT / page).read_text())
    if match is None:
        sys.exit(f"{page} no longer has a figure that matches {pattern!r}: update scripts/headlines.py")
    return match.groups()


def row(page: str, start: str) -> list[str]:
    """Returns the cells that follow these first ones in a table."""
    return find(page, rf"\n\| {re.escape(start)} \| (.*) \|\n")[0].split(" | ")


def worst_case() -> str:
    """Describes the collective that is slowest beside MPI, from Go or C."""
    (lines,) = find(BENCHMARKS, r"relative to MPI\n\n.*\n\n((?:\|.*\n)+)")
    header, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines.splitlines())
    ratio, operation, size, column = max(
        (float(figure), cells[0], cells[1], header[i])
        for cells in rows
        for i in range(2, len(cells))
        for figure in re.findall(r"\d+\.\d+", cells[i])
    )
    ranks, link = column.split(", ")
    path = "TCP" if link == "tcp" else "shared memory"
    return f"a {operation} of {size} among {ranks} on 2 cores over {path}, which takes {ratio:.0f} times as long as MPI's"


def table() -> str:
    median, _, longest = row(RELIABILITY, "the last survivor has completed a step without that rank")
    (host,) = row(RELIABILITY, "one of 3 hosts is cut off, until the others' next operation")
    stored, recomputed = find(VLLM, r"paused for ([\d.]+ s), and for ([\d.]+ s) without the store")
    step, remote, get = row(EXPERTS, "128"), row(EXPERTS, "128, loopback TCP"), row(STORE, "get 64 x 2 MiB")
    milliseconds = 128 * 2**20 / float(get[0].split()[0]) / 1e6
    killed = f"[From `kill -9` of a rank to the survivors' next step]({RELIABILITY}#recovery-time), 4 ranks"
    cut_off = f"[From the loss of a host's network to the others' next operation]({RELIABILITY}#fault-injection)"
    paused = f"[The pause of a stream whose instance is killed]({VLLM}#moving-a-stream-with-its-blocks), 4,000 tokens"
    getting = f"[Getting 64 blocks of 2 MiB from the store]({STORE}#speed), over TCP"
    rows = [
        (killed, median, f"that is the median; the slowest took {longest}"),
        (cut_off, host, "1 s of that is the heartbeat limit"),
        (paused, stored, f"{recomputed} without the store"),
        (f"[Dispatch and combine]({EXPERTS}#speed), 128 tokens, shared memory", step[0], f"{step[1]} times MPI's time"),
        ("The same over TCP", remote[0], f"{remote[1]} times MPI's time"),
        (getting, f"{milliseconds:.0f} ms", f"{1 / float(get[1]):.2f} times Mooncake's time"),
    ]
    text = "| case | time | for comparison |\n|---|--:|---|\n" + "".join(f"| {' | '.join(cells)} |\n" for cells in rows)
    slower = f"Small collectives are often [slower than MPI's]({BENCHMARKS}#where-serry-is-slower-and-why)."
    return f"{text}\n{slower} The worst case is {worst_case()}.\n"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and exit with 1 if the table is stale")
    check, readme = parser.parse_args().check, ROOT / "README.md"
    old = readme.read_text()
    new = re.sub(r"(?s)(?<=<!-- headlines -->\n).*?(?=<!-- end -->)", lambda _: table() + "\n", old)
    if not check:
        readme.write_text(new)
    elif new != old:
        print("README.md is stale: run make reference", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
