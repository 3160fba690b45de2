"""Steps of an all_reduce that go on when a rank dies, and let it come back:

    serry run -n 3 --max-restarts 3 -- python examples/torch/steps.py

Kill one of the processes with kill -9 and watch.
"""

import os
import time

import torch
import torch.distributed as dist

import serry

steps = int(os.environ.get("STEPS", 1_000_000))
dist.init_process_group("serry", "serry://", pg_options=serry.Options(on_failure="raise"))
step = int(serry.joined().attached or 0)  # where the others are; 0 for an initial rank
before = 0
while step < steps:
    try:
        ranks = torch.ones(1)
        dist.all_reduce(ranks)
        if ranks != before:
            print(f"step {step}: {ranks.item():.0f} ranks, pid {os.getpid()}", flush=True)
        before = ranks
        step += 1
        time.sleep(0.01)
    except serry.RankLost as lost:  # the same step again, over the survivors
        print(f"step {step}: lost {lost.ranks}", flush=True)
    serry.boundary(lambda: str(step).encode())  # here newcomers enter
dist.destroy_process_group()
