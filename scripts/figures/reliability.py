"""The runs with faults."""

from typing import Any

from .benchmark import BENCH, PYTHON, Table, benchmark, duration, one

CHAOS = "build/serry chaos --faultpoint build/serry-faultpoint --json -"
SIMULATIONS = "--schedules 50000", "--faults 12 --schedules 50000", "--ranks 64 --schedules 200"
HOST_CUT_OFF = "one of 3 hosts is cut off, until the others' next operation"
NEXT_STEP = "the last survivor's next step"
WITH_REPAIR = "with a kill and its repair"

# For each row of the table, the measurement of serry chaos that it shows.
RECOVERIES = {
    "a rank dies while the coordinator is stopped, until the new view": (
        "longest time from the death to the new epoch"
    ),
    HOST_CUT_OFF: "longest time from the partition to the majority's next operation",
    "one of 2 hosts is lost, until the other goes on with a witness": (
        "with a witness: lower half lost: longest time until it continued"
    ),
    "the same without a witness, until the other gives up": (
        "lower half lost: longest time until the other half got ErrNoQuorum"
    ),
    "a host drops large packets, until its eviction": "longest time until the eviction",
}


def counts(run: Any, *keys: str) -> list[str]:
    return [f"{run[key]:,}" for key in keys]


@benchmark(*(f"build/serry sim {flags} --json -" for flags in SIMULATIONS))
def simulation(runs: list[Any]) -> Table:
    keys = "operations", "views", "violations"
    rows = [[f"`{flags}`", *counts(run, *keys)] for flags, run in zip(SIMULATIONS, runs, strict=True)]
    return [["flags", *keys], *rows]


@benchmark(*(f"{CHAOS} --faults {rest}" for rest in ("1000", "300 --links tcp", "300 --hosts 3 --ranks 6")))
def faults(runs: list[Any]) -> Table:
    table = [["ranks, hosts, links", "faults", "operations", "violations, hangs, wrong blames", "longest recovery"]]
    for run in runs:
        world, broken = "{ranks}, {hosts}, {links}", "{violations}, {hangs}, {wrong_blames}"
        longest = duration(1e6 * run["resume_ms"]["max"])
        table.append([world.format(**run), *counts(run, "faults", "operations"), broken.format(**run), longest])
    return table


@benchmark(*(f"{CHAOS} --scenario {name}" for name in ("coordinator", "cut", "halves", "mtu")))
def scenarios(runs: list[Any]) -> Table:
    bars = [bar for run in runs for bar in run["bars"]]
    rows = [[label, duration(1e6 * one(bars, what=what)["measured"])] for label, what in RECOVERIES.items()]
    return [["fault", "longest time"], *rows]


@benchmark(f"{BENCH} failover --faultpoint build/serry-faultpoint --json -")
def failover(runs: list[Any]) -> Table:
    table = [["from the kill until", "p50", "p99", "max"]]
    for label, name in ("the new view", "all, until the new view"), (NEXT_STEP, "all"):
        row = one(runs[0]["rows"], name=name)
        table.append([label, *(duration(row[f"{key}_ns"]) for key in table[0][1:])])
    return table


@benchmark("go test -timeout 1h -run '^$' -bench Pause -benchtime 5x ./ep/moe")
def repair(runs: list[Any]) -> Table:
    cases = {WITH_REPAIR: "kill", "without a fault": "calm"}
    rows = [[label, *(duration(runs[0][f"{name}-{key}-ns"]) for key in ("p50", "max"))] for label, name in cases.items()]
    return [["the longest time between two steps", "p50", "max"], *rows]


@benchmark(f"{PYTHON} bindings/python/bench/gloo_under_a_kill.py")
def gloo(runs: list[Any]) -> Table:
    header = ["torch", "kills", "a call succeeds on only some survivors", "a call after the failed one succeeds"]
    return [header, [runs[0]["torch"].partition("+")[0], *counts(runs[0], "trials", "split", "recovered")]]
