"""IBM Granite in transformers with its experts spread over several processes, one of which is killed.

    pip install transformers
    python granite_ep.py

Each rank answers a prompt of its own, twice. In the second run one rank dies in the middle of a layer. Every expert has a replica on a
second rank, so the others repeat that layer, and their logits must equal those of the first run bit for bit.
"""

import argparse
import functools
import multiprocessing
import os
import signal
import sys
import tempfile
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import serry
import torch
import torch.distributed as dist
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils import logging

PROMPTS = ["The capital of France is", "Water boils at", "The first three primes are", "The opposite of hot is"]


class ParallelExperts(torch.nn.Module):  # type: ignore[misc]
    """Takes the place of a layer's GraniteMoeExperts, and keeps only the weights of this rank's experts."""

    def __init__(self, experts: Any, buffer: serry.ep.Buffer) -> None:
        super().__init__()
        self.buffer, self.act_fn = buffer, experts.act_fn
        self.gate_up, self.down = experts.gate_up_proj.data[buffer.local_experts()], experts.down_proj.data[buffer.local_experts()]
        self.before_compute: Callable[[], None] = lambda: None
        self.contributors: tuple[int, ...] = ()  # to the last step

    def forward(self, x: torch.Tensor, topk_idx: torch.Tensor, topk_weights: torch.Tensor) -> torch.Tensor:
        out, handle = self.buffer.run(x, topk_idx, topk_weights.float(), self.compute)
        self.contributors = handle.active_ranks
        return out

    def compute(self, rows: torch.Tensor, counts: list[int]) -> torch.Tensor:
        """Uses in_blocks, because the bits of a matrix product can depend on how many rows it has, and a loss changes that."""
        self.before_compute()
        return torch.cat([serry.ep.in_blocks(functools.partial(self.expert, i), part, 16) for i, part in enumerate(rows.split(counts))])

    def expert(self, i: int, rows: torch.Tensor) -> torch.Tensor:
        gate, up = (rows @ self.gate_up[i].T).chunk(2, -1)
        return (self.act_fn(gate) * up) @ self.down[i].T


def generate(model: Any, prompt: torch.Tensor, tokens: int, before_token: Callable[[int], None]) -> torch.Tensor:
    """Returns the logits of greedy decoding. All ranks must run the same number of steps, so it does not stop at the end of a text."""
    logits, cache = [], None
    for i in range(tokens):
        before_token(i)
        output = model(prompt, past_key_values=cache, logits_to_keep=1)
        logits.append(output.logits[0, -1])
        prompt, cache = logits[-1].argmax().view(1, 1), output.past_key_values
    return torch.stack(logits)


def say(rank: int, text: str) -> None:
    print(f"rank {rank}: {text}\n", end="", flush=True)


@torch.no_grad()  # type: ignore[untyped-decorator]
def rank_main(rank: int, folder: str, args: argparse.Namespace) -> None:
    torch.set_num_threads(max(1, len(os.sched_getaffinity(0)) // args.ranks))
    dist.init_process_group("serry", f"file://{folder}/store", timedelta(minutes=30), args.ranks, rank)
    logging.disable_progress_bar()
    tokenizer, model = AutoTokenizer.from_pretrained(args.model), AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.bfloat16)
    buffer = serry.ep.Buffer(num_experts=model.config.num_local_experts, replicas=2, on_failure="rerun", strict=True)
    blocks = [layer.block_sparse_moe for layer in model.model.layers]
    for block in blocks:
        block.experts = ParallelExperts(block.experts, buffer)
    say(rank, f"has {len(buffer.local_experts())} of {buffer.num_experts} experts")

    def kill_halfway(token: int) -> None:
        if rank == args.kill and token == args.tokens // 2:
            say(rank, f"killing myself at token {token}, between a dispatch and its combine")
            blocks[len(blocks) // 2].experts.before_compute = lambda: os.kill(os.getpid(), signal.SIGKILL)

    text = PROMPTS[rank % len(PROMPTS)]
    prompt = tokenizer(text, return_tensors="pt").input_ids
    undisturbed = generate(model, prompt, args.tokens, lambda _: None)
    say(rank, repr(text + tokenizer.decode(undisturbed.argmax(1))))
    same = torch.equal(generate(model, prompt, args.tokens, kill_halfway), undisturbed)
    say(rank, f"finished with ranks {list(blocks[-1].experts.contributors)}; the logits {'are bit-identical' if same else 'DIFFER'}")
    buffer.destroy()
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
