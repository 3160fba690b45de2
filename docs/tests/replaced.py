"""A rank that runs the torch guide's code for DistributedDataParallel with replacements.

Rank 0 dies in a step. Rank 2 dies when it is about to send the state to the replacement.
"""

import contextlib
import itertools
import os
import re
import signal
import sys
import time
from pathlib import Path

import serry
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

steps_with_replacement = itertools.count(1)


def kill_once(rank):
    if dist.get_rank() == rank and not serry.joined().replacement:
        os.kill(os.getpid(), signal.SIGKILL)


def make_model():
    model = torch.nn.Linear(2, 1, dtype=torch.float64)
    model.register_buffer("too_large_to_attach", torch.zeros(5 << 20))
    model.register_state_dict_pre_hook(lambda *_: kill_once(2))
    return model


def learn(model, optimizer, step):
    optimizer.zero_grad()
    (model(torch.tensor([1, step % 7], dtype=torch.float64)) - 100).square().backward()
    optimizer.step()


def weights_of_one_process(steps):
    torch.manual_seed(0)
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters())
    for step in range(steps):
        learn(model, optimizer, step)
    return model.state_dict()


def train(ddp, optimizer, step):
    replacements = torch.tensor(int(serry.joined().replacement))
    if step == 3:
        kill_once(0)
    learn(ddp, optimizer, step)
    dist.all_reduce(replacements)
    if replacements < 2:
        time.sleep(0.1)
    elif next(steps_with_replacement) == 3:
        torch.testing.assert_close(ddp.module.state_dict(), weights_of_one_process(step + 1))
        print("the weights are those of one process")
        sys.exit()


if __name__ == "__main__":
    page = (Path(__file__).parents[1] / "guides" / "torch.md").read_text()
    _, sections = page.split("### DistributedDataParallel with replacements")
    names = dict(contextlib=contextlib, torch=torch, dist=dist, serry=serry, steps=6000)
    names.update(DistributedDataParallel=DistributedDataParallel, make_model=make_model, train=train)
    exec("".join(re.findall(r"(?ms)^```python\n(.*?)^```", sections)), names)
