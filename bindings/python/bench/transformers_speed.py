"""Measures IBM Granite in transformers on 2 cores: one process, its own expert parallelism over gloo, and serry.

Each of the two ranks has one thread, and the single process has two. The three take turns, and a figure is the
median of their rounds. Decoding counts all steps after the first token.
"""

import argparse
import functools
import json
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import serry
import torch
import torch.distributed as dist
import transformers
from transformers import AutoModelForCausalLM, GraniteMoeForCausalLM  # noqa: F401 (imported once, before the forks)

MODEL = "ibm-granite/granite-3.1-1b-a400m-instruct"
TOPICS = "rivers planets sorting bread Rome volcanoes chess vaccines music whales taxes glass coffee trains Java deserts"
RANKS = {"one process": 1, "gloo": 2, "serry": 2}
CASES = {"1 sequence": (1, 3, 48), "16 sequences": (16, 3, 24), "prefill": (1, 512, 0)}  # prompts, length, steps


def tokens_per_second(model: Any, prompts: torch.Tensor, steps: int) -> float:
    """Returns the rate of one prompt: in decoding, or in its prefill if there are no steps."""
    times = [time.monotonic()]

    def note(_: torch.Tensor, scores: torch.Tensor) -> torch.Tensor:
        times.append(time.monotonic())
        return scores

    options = {"max_new_tokens": 1 + steps, "min_new_tokens": 1 + steps, "do_sample": False}
    model.generate(prompts, attention_mask=torch.ones_like(prompts), logits_processor=[note], **options)
    return steps / (times[-1] - times[1]) if steps else prompts.shape[1] / (times[1] - times[0])


def load(who: str, dtype: str, rank: int, folder: str) -> tuple[Any, Any]:
    """Returns the model, and with serry its experts."""
    torch.set_num_threads(2 // RANKS[who])
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(RANKS[who]), GLOO_SOCKET_IFNAME="lo")
    options = {}
    if who != "one process":
        dist.init_process_group(who, f"file://{folder}/store", world_size=2, rank=rank)
    if who == "gloo":
        options["distributed_config"] = transformers.DistributedConfig(tp_size=2, ep_size=2, tp_plan={})
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=getattr(torch, dtype), **options)
    return model, serry.transformers.parallelize(model) if who == "serry" else None


def run_rank(who: str, dtype: str, rank: int, folder: str, results: Any) -> None:
    model, experts = load(who, dtype, rank, folder)
    tokenizer, rates = transformers.AutoTokenizer.from_pretrained(MODEL), {}
    for case, (count, length, steps) in [("warm-up", (16, 3, 2)), *CASES.items()]:
        texts = (f"About {topic}: {TOPICS * 40}" for topic in TOPICS.split()[:count])
        prompts = torch.tensor([tokenizer(text).input_ids[:length] for text in texts])
        if experts is None:
            rates[case] = count * tokens_per_second(model, prompts, steps)
            continue
        with experts.serving():
            if len(own := prompts[rank::2]):
                rates[case] = count * tokens_per_second(model, own, steps)
    if rank == 0:
        results.put(rates)
    if dist.is_initialized():
        dist.destroy_process_group()


def run_job(who: str, dtype: str) -> dict[str, float]:
    fork = multiprocessing.get_context("fork")
    results = fork.SimpleQueue()
    with tempfile.TemporaryDirectory() as folder:
        arguments = [(who, dtype, rank, folder, results) for rank in range(RANKS[who])]
        ranks = [fork.Process(target=run_rank, args=own, daemon=True) for own in arguments]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join(3600)
            if process.exitcode != 0:
                sys.exit(f"{who} has failed in {dtype}")
    rates: dict[str, float] = results.get()
    return rates


def many_sources(dtype: str, sources: int) -> dict[str, float]:
    """Returns the rows per second of one rank's experts, if each source has a token and each expert two replicas.

    The comparison pads every expert's rows to blocks of 16, and gives them to the module's own forward.
    """
    from serry.transformers._layer import layers_of

    held = max(1, 64 // sources)
    config = transformers.AutoConfig.from_pretrained(MODEL, num_local_experts=held, vocab_size=8, pad_token_id=0)
    layers = layers_of(transformers.AutoModel.from_config(config, dtype=getattr(torch, dtype)))

    def padded(layer: Any, rows: torch.Tensor, counts: list[list[int]]) -> None:
        def expert(index: int, block: torch.Tensor) -> Any:
            return layer._plain_forward(block, torch.full((16, 1), index), block.new_ones((16, 1)))

        parts = enumerate(rows.split([*map(sum, counts)]))
        torch.cat([serry.ep.in_blocks(functools.partial(expert, i), part, 16) for i, part in parts if len(part)])

    ways: dict[str, Callable[..., Any]] = {"serry": lambda layer, *rest: layer.compute(0, True, *rest), "padded": padded}
    seconds, total = dict.fromkeys(ways, 0.0), 0
    for _ in range(20):
        tables = [(torch.rand(held, sources) < 8 / 32 / 2).int().tolist() for _ in layers]
        steps = [(layer, sum(map(sum, table)), table) for layer, table in zip(layers, tables, strict=True)]
        total += sum(count for _, count, _ in steps)
        for name, way in ways.items():
            for layer, count, table in (step for step in steps if step[1]):
                rows, start = torch.randn(count, config.hidden_size, dtype=getattr(torch, dtype)), time.monotonic()
                way(layer, rows, table)
                seconds[name] += time.monotonic() - start
    return {name: total / taken for name, taken in seconds.items()}


def instruction_set() -> str:
    found: str = torch.backends.cpu.get_cpu_capability().replace("AVX512", "AVX-512")
    return f"{found} with BF16" if found == "AVX-512" and torch.cpu._is_avx512_bf16_supported() else found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="of each contender (default 3)")
    parser.add_argument("--json", action="store_true", help="print one object for each figure")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    transformers.logging.disable_progress_bar()
    transformers.logging.set_verbosity_error()
    torch.set_num_threads(1)

    def show(dtype: str, case: str, rates: dict[str, float]) -> None:
        facts = {"dtype": dtype, "case": case, "instructions": instruction_set()}
        text = f"{', '.join(facts.values())}: " + ", ".join(f"{who} {rate:.1f}/s" for who, rate in rates.items())
        print(json.dumps(facts | rates) if args.json else text, flush=True)

    for dtype in "bfloat16", "float32":
        rounds = []
        for number in range(args.rounds):
            print(f"{dtype}: round {number + 1} of {args.rounds}", file=sys.stderr)
            rounds.append({who: run_job(who, dtype) for who in RANKS})
        for case in CASES:
            show(dtype, case, {who: statistics.median(rates[who][case] for rates in rounds) for who in RANKS})
    with torch.no_grad():
        for dtype in "bfloat16", "float32":
            for sources in 8, 128:
                show(dtype, f"{sources} sources", many_sources(dtype, sources))


if __name__ == "__main__":
    main()
