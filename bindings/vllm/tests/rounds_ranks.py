"""Three forked ranks run Rounds with a plain kernel, and two of them die in the middle of a pass, or one hangs.

Arguments: a folder, the timeout in seconds, and for a hang the call in which the others must notice it.
"""

import functools
import multiprocessing
import os
import signal
import sys
import time
from datetime import timedelta

import serry.ep
import torch
import torch.distributed as dist
from serry.ep import _world
from serry_vllm import _rounds
from serry_vllm._layer import Layer
from serry_vllm._plan import Shares

LAYERS, EXPERTS, HIDDEN = 3, 6, 8
FORK = multiprocessing.get_context("fork")
SCALES = torch.arange(1.0, 1 + LAYERS * EXPERTS).view(LAYERS, EXPERTS)
HANGS = {"boundary": (serry, "boundary"), "sync": (serry.ep.Repair, "sync"), "layer": (Layer, "step"), "counts": (_rounds.Team, "meet")}
done, missing_seen = FORK.Event(), FORK.Event()


class Tight(Shares):
    """One rank cannot hold all experts, as with four ranks or more."""

    def slots(self, experts):
        return 4


class Forgetful(Tight):
    """Stands for experts that had moved to the dead ranks: their replacements do not bring them."""

    def of(self, rank, experts):
        return [e for e in super().of(rank, experts) if 0 in self.holders(e)]


def kernel(w2, x, weights, slots):
    return (w2[slots.long(), :, 0] * x[:, None] * weights[:, :, None]).sum(1)


def one_pass(rounds, tokens, between=lambda index: None):
    for index in range(LAYERS):
        between(index)
        x, ids = torch.randint(9, (tokens, HIDDEN)).float(), torch.rand(tokens, EXPERTS).argsort()
        weights = torch.randint(9, ids.shape).float()
        assert torch.equal(rounds.run(index, x, weights, ids), x * (SCALES[index][ids] * weights).sum(1, keepdim=True))


def main(rank, shares, rejoin, victims):
    store = dist.FileStore(f"{sys.argv[1]}/store")
    world = _world.join(store, "test", rank, 3, timedelta(seconds=600), rejoin=rejoin)
    held = shares.of(rank, EXPERTS)
    tensors = [torch.zeros(shares.slots(EXPERTS), HIDDEN, 1) for _ in range(LAYERS)]
    for scales, w2 in zip(SCALES, tensors, strict=True):
        w2[: len(held)] = scales[held, None, None]
    layers = [Layer(functools.partial(kernel, w2), HIDDEN, EXPERTS, torch.float32, row_multiple=1 + i) for i, w2 in enumerate(tensors)]

    def observe(coverage):
        if coverage and coverage.missing_experts:
            missing_seen.set()

    def kill(index):
        for pid in victims if index == 1 else ():
            os.kill(pid, signal.SIGKILL)

    def read(index, experts):
        return [SCALES[index][experts, None, None].expand(-1, HIDDEN, 1).contiguous()]

    timeout, weights = timedelta(seconds=float(sys.argv[2])), [[w2] for w2 in tensors]
    rounds = _rounds.Rounds(world, timeout, shares, EXPERTS, layers, weights, read, f"http://rank{rank}", observe)
    if hang := sys.argv[3:]:
        one_pass(rounds, 2)
        if rank == 2:
            setattr(*HANGS[hang[0]], lambda *_, **__: time.sleep(600))
        one_pass(rounds, 2)
        done.set()
    elif rank == 0:
        for tokens in range(1, 10):
            one_pass(rounds, tokens)
            rounds.serve()
        rounds.run(0, *layers[0].no_tokens)  # a pass that stops early
        one_pass(rounds, 5, kill)
        done.set()
    while not done.is_set():  # rank 1 always has tokens, so its replacement asks for layer 0 while rank 0 waits for layer 1
        one_pass(rounds, 3) if rank == 1 else rounds.serve()
    os._exit(0)


def start(rank, shares, rejoin=True, victims=()):
    process = FORK.Process(target=main, args=(rank, shares, rejoin, victims), daemon=True)
    process.start()
    return process


def ends(process, code):
    process.join(120)
    assert process.exitcode == code, process


if __name__ == "__main__":
    torch.set_num_threads(1)
    _rounds.PAUSE = 0.005
    whole, forgetful = Tight(1, 3, 2), Forgetful(1, 3, 2)
    if sys.argv[3:]:
        ends([start(rank, Shares(1, 3, 2), False) for rank in range(3)][0], 0)
        sys.exit()
    first = [start(rank, whole, False) for rank in (1, 2)]
    survivor = start(0, whole, False, [p.pid for p in first])
    for process in first:
        ends(process, -signal.SIGKILL)
    assert missing_seen.wait(120)
    time.sleep(0.1)
    assert not done.is_set()  # one rank lacks the room
    start(1, forgetful)
    ends(survivor, 0)
