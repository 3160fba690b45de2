"""Measures the named benchmarks into docs/results, and writes the tables of all results into the pages.

The exit status is 1 if a benchmark fails, whose result file then stays as it is, or if --check finds a stale page.
"""

import argparse
import os
import platform
import re
import subprocess
import sys
from pathlib import Path

from . import collectives, reliability, serving, store  # noqa: F401 (they register the benchmarks)
from .benchmark import BENCHMARKS
from .pages import ROOT, pages, render, save


def output(command: str) -> str:
    return subprocess.check_output(command, shell=True, cwd=ROOT, text=True, timeout=3 * 3600)


def measure(name: str) -> None:
    if output("git status --porcelain -- . ':!docs' ':!*.md'"):
        raise ValueError("a result names its commit, so commit the changes to the code first")
    tables = BENCHMARKS[name].tables(map(output, BENCHMARKS[name].commands))
    if any(len(table) < 2 for table in tables.values()):
        raise ValueError("it has measured nothing; check that its peer is installed, and run it as root")
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    result = {
        "commands": BENCHMARKS[name].commands,
        "commit": output("git rev-parse --short HEAD").strip(),
        "processor": model[1] if model else platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "tables": tables,
    }
    save(name, result)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m scripts.figures", description=__doc__)
    parser.add_argument("names", nargs="*", help=f"all, or some of: {', '.join(BENCHMARKS)}")
    parser.add_argument("--check", action="store_true", help="only report the pages that are stale")
    args = parser.parse_args()
    names = list(BENCHMARKS) if args.names == ["all"] else args.names
    if unknown := set(names) - BENCHMARKS.keys():
        parser.error(f"there is no benchmark {min(unknown)!r}; --help lists them")
    if names and args.check:
        parser.error("--check takes no names")
    problems = []
    for i, name in enumerate(names):
        print(f"figures: measuring {name} ({i + 1} of {len(names)})", file=sys.stderr)
        try:
            measure(name)
        except (subprocess.SubprocessError, ValueError) as error:
            problems.append(f"{name} has failed: {error}")
        except (LookupError, TypeError) as error:
            problems.append(f"the output of {name} is incomplete ({error!r}); run its commands to see why")
    for page in pages():
        text = render(page)
        if text == page.read_text():
            continue
        if args.check:
            problems.append(f"{page.relative_to(ROOT)} is stale: run make reference")
        else:
            page.write_text(text)
    for problem in problems:
        print(f"figures: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
