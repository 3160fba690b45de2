"""The benchmarks of transfers, the store and weight updates."""

from typing import Any

from .benchmark import BENCH, TRACE, Table, benchmark, duration, number, one, select, size


def speed(row: Any) -> str:
    return number(row["bytes"] / row["value"])


@benchmark(f"{BENCH} transfer --parts host,tcp --json -")
def transfer(runs: list[Any]) -> Table:
    rows, table = runs[0]["transfers"], [["case", "peer", "from Go", "from `mooncake.engine`"]]
    if not select(rows, who="Mooncake"):
        raise ValueError("Mooncake is not installed; make figures installs it")
    for peer in select(rows, who="memcpy") + select(rows, who="Mooncake"):
        case = select(rows, **{key: peer[key] for key in ("part", "op", "entries", "entry_bytes")})
        path = "TCP" if peer["part"] == "tcp" else "one host"
        count = f"{peer['entries']} x " if peer["entries"] > 1 else ""
        label = f"{path}, {peer['op']} {count}{size(peer['entry_bytes'])}"
        cells = ["; ".join(number(row["ratio"]) for row in case if who in row["who"]) for who in ("Go", "Python")]
        table.append([label, f"{peer['who']}, {duration(peer['p50_ns'])}", *cells])
    return table


@benchmark(f"{BENCH} store --parts tcp --rounds 3 --json -")
def store(runs: list[Any]) -> Table:
    rows, table = runs[0]["store"], [["GB/s", "serry", "Mooncake", "ratio", "serry without TCP, on one host"]]
    for theirs in select(rows, who="Mooncake"):
        case = select(rows, case=theirs["case"])
        ours, local = one(case, who="serry, Python, TCP"), one(case, who="serry, Python, same host")
        table.append([theirs["case"], speed(ours), speed(theirs), number(ours["ratio"]), speed(local)])
    return table


@benchmark(
    *(f"SERRY_ENCRYPT={on} SERRY_SECRET=$(openssl rand -hex 32) {BENCH} store --parts tcp --rounds 3 --json -" for on in ("off", "on"))
)
def encryption(runs: list[Any]) -> Table:
    table = [["GB/s", "plain", "encrypted", "ratio"]]
    for plain in select(runs[0]["store"], who="serry, Python, TCP"):
        secure = one(runs[1]["store"], who=plain["who"], case=plain["case"])
        table.append([plain["case"], speed(plain), speed(secure), number(plain["value"] / secure["value"])])
    return table


@benchmark(f"{BENCH} store --parts master,scale,restart,disk --rounds 3 --disk-dir build --json -")
def store_master(runs: list[Any]) -> Table:
    rows = runs[0]["store"]

    def rate(call: str, name: str) -> list[str]:
        found = one(rows, case=f"{call} x 128, master's CPU time")["value"]
        return [f"{name} per second of the master's CPU, in batches of 128", f"{number(found / 1000)} thousand"]

    memory = one(rows, case="1000000 objects: master memory")["value"]
    restart = max(row["value"] for row in select(rows, part="restart"))
    table = [
        ["case", "result"],
        *map(rate, ("put", "exists", "get", "remove"), ("puts", "lookups", "gets", "removals")),
        ["the master's memory for each of a million objects with 150-byte keys", f"{memory:.0f} bytes"],
        ["from its `kill -9` until 100,000 objects have been read again, at most", duration(restart)],
    ]
    for row in select(rows, part="disk", who="serry, Go"):
        table.append([f"SSD tier, {row['case']}", f"{speed(row)} GB/s, {number(row['ratio'])} times fio's"])
    return table


@benchmark(f"{BENCH} store --parts network --rounds 3 --json -")
def store_network(runs: list[Any]) -> Table:
    rows = [[row["case"], number(row["ratio"])] for row in select(runs[0]["store"], who="serry")]
    return [["case", "throughput, divided by that of random placement"], *rows]


@benchmark(f"{BENCH} store --parts replay,replay-disks --trace {TRACE} --json -")
def store_hits(runs: list[Any]) -> Table:
    table = [["pool", "usable hits"]]
    for row in runs[0]["store"]:
        placement = ", `--random-placement`" if "random" in row["who"] else ""
        table.append([row["case"] + placement, f"{row['value']:.1f}%"])
    return table


@benchmark(f"{BENCH} weights --json -")
def weights(runs: list[Any]) -> Table:
    return [["case", "median of 3"], *([row["name"], duration(row["p50_ns"])] for row in runs[0]["rows"])]
