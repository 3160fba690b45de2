"""Defines a published benchmark, and formats its cells."""

import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

Table = list[list[str]]  # the first row is the header
Reader = Callable[[list[Any]], Table | dict[str, Table]]

BENCH = "build/serry bench"
PYTHON = "build/venv/bin/python"
TRACE = "build/conversation_trace.jsonl"


@dataclass
class Benchmark:
    """Shell commands, and the function that makes tables from the records that they print."""

    commands: tuple[str, ...]
    read: Reader

    def tables(self, outputs: Iterable[str]) -> dict[str, Table]:
        runs = [record for output in outputs for record in records(output)]
        for run in runs:
            check_limits(run)
        made = self.read(runs)
        return made if isinstance(made, dict) else {"main": made}


BENCHMARKS: dict[str, Benchmark] = {}


def benchmark(*commands: str) -> Callable[[Reader], Reader]:
    """Registers a reader under its own name, with hyphens."""

    def register(read: Reader) -> Reader:
        BENCHMARKS[read.__name__.replace("_", "-")] = Benchmark(commands, read)
        return read

    return register


def records(output: str) -> Iterable[Any]:
    """Yields each JSON object that starts a line, and the metrics of each line of a Go benchmark."""
    position = 0
    for line in output.splitlines(keepends=True):
        if line.startswith("{"):
            yield json.JSONDecoder().raw_decode(output, position)[0]
        elif line.startswith("Benchmark"):
            words = line.split()[2:]
            yield dict(zip(words[1::2], map(float, words[::2]), strict=True))
        position += len(line)


def check_limits(run: Any) -> None:
    """Raises for a run of serry chaos that has missed a limit, which its exit status does not show."""
    for bar in run.get("bars", ()):
        if not bar.get("ok", True):
            missed = "{what}: {measured:g}, with a limit of {asked:g}".format(**bar)
            raise ValueError(f"a run has missed its limit ({missed}); find the cause, or repeat it on an idle machine")


def select(rows: Iterable[Any], **fields: object) -> list[Any]:
    return [row for row in rows if fields.items() <= row.items()]


def one(rows: Iterable[Any], **fields: object) -> Any:
    found = select(rows, **fields)
    if len(found) != 1:
        raise ValueError(f"the output has {len(found)} rows with {fields}, instead of one")
    return found[0]


def number(value: float) -> str:
    decimals = 0 if value >= 100 else 1 if value >= 10 else 2 if value >= 0.1 else 3
    return f"{value:,.{decimals}f}"


def duration(ns: float) -> str:
    scale, unit = (1e9, "s") if ns >= 1e9 else (1e6, "ms") if ns >= 1e6 else (1e3, "µs")
    return f"{number(ns / scale)} {unit}"


def size(n: int) -> str:
    return f"{n >> 20} MiB" if n >> 20 else f"{n >> 10} KiB" if n >> 10 else f"{n} B"
