"""The benchmarks of collectives and expert parallelism."""

import itertools
from typing import Any

from .benchmark import BENCH, PYTHON, Table, benchmark, duration, number, one, select, size

MPIS = "openmpi", "openmpi-copy", "mpich"
OPERATIONS = "all_reduce", "all_gather", "reduce_scatter", "broadcast", "all_to_all"
LINKS = {"shm": "shared memory", "tcp": "TCP"}
SIZES = 8, 256 << 10, 16 << 20
EP = f"{BENCH} ep --mpi build/peers/mpi_ep --json -"


def usual_forms(run: Any) -> list[Any]:
    """Returns the rows of the forms that all libraries have."""
    rows = select(run["rows"], dtype="f32")
    return [row for row in rows if row["in_place"] == (row["op"] in ("all_reduce", "broadcast"))]


def ratio(case: list[Any], who: str) -> float:
    peers = ("gloo",) if who == "serry-python" else MPIS
    return float(one(case, who=who)["p50_us"] / min(row["p50_us"] for row in case if row["who"] in peers))


def times(rows: list[Any], who: str, peer: str) -> Table:
    """Has a row for each operation and link. A cell has serry's time, and its ratio to the peer's."""
    table = [[f"serry's time (divided by {peer}'s)", *map(size, SIZES)]]
    for link, op in itertools.product(LINKS, OPERATIONS):
        cases = [select(rows, op=op, link=link, bytes=n) for n in SIZES]
        cells = [f"{duration(1e3 * one(c, who=who)['p50_us'])} ({number(ratio(c, who))})" for c in cases]
        table.append([f"{op}, {LINKS[link]}", *cells])
    return table


def overview(rows: list[Any], sizes: list[int]) -> Table:
    """Sums up all operations, links and sizes."""
    table = [["serry's time divided by the peer's", "median", "worst", "the worst case"]]
    callers = {"Go or C, beside MPI": ("serry-go", "serry-c"), "torch, beside gloo": ("serry-python",)}
    for (label, teams), ranks in itertools.product(callers.items(), (2, 4)):
        found = sorted(
            (ratio(select(rows, ranks=ranks, op=op, link=link, bytes=n), who), f"{op} of {size(n)} over {LINKS[link]}")
            for who, link, op, n in itertools.product(teams, LINKS, OPERATIONS, sizes)
        )
        (median, _), (worst, case) = found[len(found) // 2], found[-1]
        table.append([f"{ranks} ranks, {label}", number(median), number(worst), case])
    return table


@benchmark(f"{BENCH} peers --ranks 2,4 --who serry-go,serry-c,serry-python,gloo,{','.join(MPIS)} --report build/peers/report.md --json -")
def collectives(runs: list[Any]) -> dict[str, Table]:
    rows, sizes = usual_forms(runs[0]), runs[0]["args"]["bytes"]
    two, four = select(rows, ranks=2), select(rows, ranks=4)
    return {
        "main": overview(rows, sizes),
        "mpi": times(two, "serry-go", "MPI"),
        "gloo": times(two, "serry-python", "gloo"),
        "shared_mpi": times(four, "serry-go", "MPI"),
        "shared_gloo": times(four, "serry-python", "gloo"),
    }


@benchmark(
    f"{BENCH} peers --who serry-go,sockets-1 --ranks 2 --links tcp"
    " --ops send,broadcast,all_gather --bytes 1MiB,16MiB --rounds 41 --json -"
)
def tcp(runs: list[Any]) -> Table:
    table = [["in place", "serry's time, divided by a bare socket's"]]
    for bare in select(runs[0]["rows"], who="sockets-1"):
        ours = one(runs[0]["rows"], op=bare["op"], bytes=bare["bytes"], in_place=True, who="serry-go")
        table.append([f"{bare['op']}, {size(bare['bytes'])}", number(ours["p50_us"] / bare["p50_us"])])
    return table


@benchmark("go test ./ep -run '^$' -bench HostsOfEight -benchtime 1x")
def large_group(runs: list[Any]) -> Table:
    table = [["ranks, on hosts of 8", "a step of one token", "Open MPI", "serry/MPI", "Go's heap in each rank"]]
    for ranks, run in zip(("8", "32"), runs, strict=True):
        ours, theirs = run["ns/op"], run["mpi-ns/op"]
        table.append([ranks, duration(ours), duration(theirs), number(ours / theirs), f"{run['heap-MB']:.1f} MB"])
    return table


@benchmark(f"{BENCH} idle --json -", f"{BENCH} sharing --json -")
def sharing(runs: list[Any]) -> Table:
    idle = ["CPU time of 4 idle ranks in 10 s", duration(runs[0]["bars"][0]["measured_ns"])]
    return [["case", "time"], idle, *([bar["what"], duration(bar["measured_ns"])] for bar in runs[1]["bars"])]


HOSTS = f"{BENCH} collectives --ranks 6 --hosts 3 --rate 1gbit --bytes 1536KiB --ops {','.join(OPERATIONS[:4])} --json -"


@benchmark(HOSTS, f"SERRY_PLAN=slices {HOSTS}")
def hosts(runs: list[Any]) -> Table:
    def cell(row: Any) -> str:
        return f"{duration(1e3 * row['p50_us'])}, {number(max(row['host_sent_bytes']) / row['bytes'])}"

    rows = [[op, *(cell(one(usual_forms(run), op=op)) for run in runs)] for op in OPERATIONS[:4]]
    return [["operation", "default algorithm", "`SERRY_PLAN=slices`"], *rows]


def steps(runs: list[Any]) -> Table:
    table = [[f"tokens on each of {runs[0]['rows']['ranks'][0]} ranks", "serry", "bare copies", "serry/MPI"]]
    for run in runs:
        (case,), shape = run["rows"]["cases"], run["rows"]["shape"]
        label, bare = f"{case['tokens']:,}", duration(case["bare_copies_ns"])
        if shape["hidden"] != 7168:
            label += ", H={hidden}, top {topk} of {experts}".format(**shape)
        if run["rows"]["links"] == "tcp":
            label, bare = f"{label}, TCP", ""
        table.append([label, duration(case["f32_ns"]), bare, number(case["f32_over_mpi"])])
    return table


@benchmark(
    f"{EP} --ranks 2 --tokens 1",
    f"{EP} --ranks 2 --tokens 16",
    f"{EP} --ranks 2 --tokens 128 --mpi-rounds 9",
    f"{EP} --ranks 2 --tokens 2048 --hidden 4096 --topk 2 --experts 8 --mpi-rounds 9",
    f"{EP} --ranks 2 --tokens 1 --links tcp",
    f"{EP} --ranks 2 --tokens 128 --links tcp",
)
def ep(runs: list[Any]) -> Table:
    return steps(runs)


@benchmark(*(f"{EP} --ranks 4 --tokens {rest}" for rest in ("1", "128", "128 --links tcp")))
def ep_shared_cores(runs: list[Any]) -> Table:
    return steps(runs)


@benchmark(*(f"{BENCH} ep --python {PYTHON} --ranks 2 --tokens {tokens} --json -" for tokens in (1, 16, 128)))
def ep_python(runs: list[Any]) -> Table:
    table: Table = [["tokens", "the low-latency calls", "Go", "gloo", "those calls ÷ Go", "`run` ÷ Go"]]
    for tokens, run in zip(("1", "16", "128"), runs, strict=True):
        (case,) = run["rows"]["cases"]
        times = [duration(case[key]) for key in ("low_latency_ns", "go_ns", "gloo_ns")]
        table.append([tokens, *times, number(case["low_latency_over_go"]), number(case["run_over_go"])])
    return table


@benchmark("go test ./ep -run '^$' -bench Overlap/PerRank")
def overlap(runs: list[Any]) -> Table:
    return [
        ["one batch's `Result` and next `StartDispatch` come", "time, divided by that without overlap"],
        ["in the middle of the other batch's work", number(runs[0]["pipelined/serial"])],
        ["after that work, so that no expert runs while they travel", number(runs[0]["unpaused/serial"])],
    ]


@benchmark("go test ./ep/elastic -run '^$' -bench SlowRank")
def slow_rank(runs: list[Any]) -> Table:
    times = [duration(1e6 * runs[0][f"{state}-ms"]) for state in ("healthy", "slow", "killed")]
    header = ["time until rerouting", "a healthy step", "a rerouted step", "a step without that rank"]
    return [header, [duration(1e9 * runs[0]["s-to-reroute"]), *times]]
