"""IBM Granite in transformers with its experts spread over several processes, one of which is killed.

    pip install transformers
    python granite_ep.py

Each rank answers a prompt of its own, twice. In the second run one rank dies in the middle of a token. Every expert has a replica on a
second rank, so the others restore the lost ones and go on, and their logits must equal those of the first run bit for bit.
"""

import argparse
import itertools
import multiprocessing
import os
import signal
import sys
import tempfile
from datetime import timedelta
from typing import Any

import serry
import torch
import torch.distributed as dist
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils import logging

PROMPTS = ["The capital of France is", "Water boils at", "The first three primes are", "The opposite of hot is"]


def generate(model: Any, prompt: torch.Tensor, tokens: int) -> torch.Tensor:
    """Returns the logits of greedy decoding."""
    output = model.generate(prompt, max_new_tokens=tokens, min_new_tokens=tokens, return_dict_in_generate=True, output_logits=True)
    return torch.cat(output.logits)


def say(rank: int, text: str) -> None:
    print(f"rank {rank}: {text}\n", end="", flush=True)


def rank_main(rank: int, folder: str, args: argparse.Namespace) -> None:
    torch.set_num_threads(max(1, len(os.sched_getaffinity(0)) // args.ranks))
    dist.init_process_group("serry", f"file://{folder}/store", timedelta(minutes=30), args.ranks, rank)
    logging.disable_progress_bar()
    with serry.transformers.own_experts(replicas=2):
        model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.bfloat16)
    experts = serry.transformers.parallelize(model, replicas=2)
    say(rank, f"has {len(experts.local_experts)} of {model.config.num_local_experts} experts")

    tokenizer, text = AutoTokenizer.from_pretrained(args.model), PROMPTS[rank % len(PROMPTS)]
    prompt = tokenizer(text, return_tensors="pt").input_ids
    undisturbed = generate(model, prompt, args.tokens)
    say(rank, repr(text + tokenizer.decode(undisturbed.argmax(1))))

    tokens = itertools.count()

    def kill_halfway(*_: Any) -> None:
        if rank == args.kill and next(tokens) == args.tokens // 2:
            say(rank, f"killing myself in the middle of token {args.tokens // 2}")
            os.kill(os.getpid(), signal.SIGKILL)

    model.model.layers[len(model.model.layers) // 2].register_forward_hook(kill_halfway)
    same = torch.equal(generate(model, prompt, args.tokens), undisturbed)
    say(rank, f"finished with ranks {list(experts.ranks)}; the logits {'are bit-identical' if same else 'DIFFER'}")
    dist.destroy_process_group()
    sys.exit(not same)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="ibm-granite/granite-3.1-1b-a400m-instruct", help="a GraniteMoe model: its name or folder")
    parser.add_argument("--ranks", type=int, default=3)
    parser.add_argument("--kill", type=int, default=1, metavar="RANK", help="the rank that dies (default 1)")
    parser.add_argument("--tokens", type=int, default=12, help="how many to generate")
    args = parser.parse_args()
    if args.ranks < 2 or not 0 <= args.kill < args.ranks or args.tokens < 1:
        parser.error("needs at least 2 ranks and 1 token, and --kill must be one of the ranks")
    print(f"loading {args.model} in {args.ranks} processes ...", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        fork = multiprocessing.get_context("fork")  # so that torch is imported once
        ranks = [fork.Process(target=rank_main, args=(rank, folder, args), daemon=True) for rank in range(args.ranks)]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join()
    sys.exit([process.exitcode for process in ranks] != [-signal.SIGKILL * (rank == args.kill) for rank in range(args.ranks)])


if __name__ == "__main__":
    main()
