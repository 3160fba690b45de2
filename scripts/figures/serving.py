"""The benchmarks of the proxy, the engines and the model server."""

import itertools
import statistics
from typing import Any

from .benchmark import BENCH, PYTHON, TRACE, Table, benchmark, duration, number, one

PYTEST = f"{PYTHON} -m pytest -m long -s"
VLLM = f"{PYTEST} bindings/vllm/tests/bench_serving.py"
GRANITE = "ibm-granite/granite-3.1-1b-a400m-instruct"


@benchmark(f"{BENCH} proxy --parts http --json -")
def proxy(runs: list[Any]) -> Table:
    table = [["path", "first token: p50, p99", "later tokens: p50, p99", "requests per second"]]
    rates = dict(note.split(": ", 1) for note in runs[0]["notes"])
    for path in "direct", "serry proxy", "sglang-router":
        rows = (one(runs[0]["rows"], name=f"{kind}: {path}") for kind in ("first token", "later tokens"))
        times = [f"{duration(row['p50_ns'])}, {duration(row['p99_ns'])}" for row in rows]
        table.append([path, *times, number(float(rates[path].split()[0]))])
    return table


@benchmark(f"build/serry sim replay {TRACE} --parts speed --policy conductor,paper,local,least-load --json -")
def replay(runs: list[Any]) -> Table:
    found = runs[0]["highest_speeds"]
    speeds = ["times the recorded speed", *(number(row["speed"]) for row in found)]
    return [["policy", *(f"`{row['policy']}`" for row in found)], speeds]


@benchmark(f"{PYTEST} bindings/engines/tests/bench_recording.py")
def recording(runs: list[Any]) -> Table:
    table = [["µs for each token", "not recorded", "recorded", "replayed", "not streamed, not recorded", "not streamed, recorded"]]
    for engine in "vLLM", "SGLang":
        run = one(runs, engine=engine.lower())
        table.append([engine, *(str(run[key]) for key in ("plain", "recorded", "replayed", "whole", "whole, recorded"))])
    return table


@benchmark(f"{VLLM} -k store")
def vllm_store(runs: list[Any]) -> Table:
    pauses = [duration(1e9 * runs[0][key]) for key in ("with_store", "without")]
    return [["context", "with the store", "without it"], [f"{runs[0]['context']:,} tokens", *pauses]]


@benchmark(f"{VLLM} -k kills")
def vllm(kills: list[Any]) -> Table:
    return [
        ["case", "result"],
        ["the pause at each kill", ", ".join(number(kill["pause"]) for kill in kills) + " s"],
        ["a prefill of the lost streams alone", ", ".join(number(kill["prefill"]) for kill in kills) + " s"],
    ]


def beside(label: str, run: Any, *peers: str) -> list[str]:
    """Returns a row with serry's rate, and each peer's with serry's ratio to it."""
    cells = (f"{number(run[peer])} ({number(run['serry'] / run[peer])})" for peer in peers)
    return [label, number(run["serry"]), *cells]


@benchmark(f"{PYTHON} bindings/python/bench/transformers_speed.py --json", f"{VLLM} -k speed")
def granite(runs: list[Any]) -> dict[str, Table]:
    instructions = runs[0]["instructions"]
    table = [[f"on {instructions}", "serry", "over gloo (ratio)", "one process (ratio)"]]
    cases = {"1 sequence": "1 sequence", "16 sequences": "16 sequences", "prefill": "a prefill of 512 tokens"}
    for dtype, (case, label) in itertools.product(("bfloat16", "float32"), cases.items()):
        table.append(beside(f"{dtype}, {label}", one(runs, dtype=dtype, case=case), "gloo", "one process"))
    served = [[f"on {instructions}", "serry", "plain vLLM (ratio)", "its tensor parallelism (ratio)"]]
    for streams, label in (1, "1 stream"), (16, "16 streams"):
        served.append(beside(label, one(runs, streams=streams), "plain", "tensor parallelism"))
    return {"main": table, "vllm": served}


@benchmark(f"{BENCH} ep --model {GRANITE} --vllm build/vllm --repair --json -")
def model_server(runs: list[Any]) -> dict[str, Table]:
    rates = [["tokens per second", "serry", "vLLM", "ratio"]]
    for row in runs[0]["rows"]["throughput"]:
        values = row["serry"]["tokens_per_s"], row["vllm"]["tokens_per_s"], row["ratio"]
        rates.append([row["workload"], *map(number, values)])
    kills, repair = runs[0]["rows"]["failover"]["kills"], runs[0]["rows"]["repair"]
    pauses, later = ([kill[key] for kill in kills if kill[key]] for key in ("at_kill", "during_takeover"))
    series = {
        "pause at the kill": [pause["pause_ns"] for pause in pauses],
        "normal step": [pause["normal_step_ns"] for pause in pauses],
        "slowest step during the takeover": [pause["pause_ns"] for pause in later],
        "takeover": [kill["takeover_ns"] for kill in kills],
        f"step during a repair of {duration(repair['repair_ns'])}": [step["step_ns"] for step in repair["steps"]],
    }
    rows = [[label, duration(statistics.median(ns)), duration(max(ns))] for label, ns in series.items()]
    return {"main": rates, "kills": [[f"{len(kills)} kills", "median", "maximum"], *rows]}
