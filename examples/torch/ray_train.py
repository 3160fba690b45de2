"""Ray Train with serry as its backend. A worker is killed once, and Ray Train restarts all of them from the last checkpoint.

    python examples/torch/ray_train.py
"""

import os
import signal
import tempfile
from pathlib import Path

import ray.train
import torch
import torch.distributed as dist
from ray.train.torch import TorchConfig, TorchTrainer

STEPS = 4


def train() -> None:
    checkpoint, first = ray.train.get_checkpoint(), 0
    if checkpoint:
        with checkpoint.as_directory() as folder:
            first = int(Path(folder, "step").read_text())
    for step in range(first, STEPS):
        if step == 2 and not checkpoint and dist.get_rank() == 0:
            ray.train.get_all_reported_checkpoints()  # waits until a restart would find them
            os.kill(os.getpid(), signal.SIGKILL)
        ranks = torch.ones(1)
        dist.all_reduce(ranks)
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "step").write_text(str(step + 1))
            metrics = {"backend": dist.get_backend(), "ranks": int(ranks), "resumed": first > 0}
            ray.train.report(metrics, ray.train.Checkpoint.from_directory(folder) if dist.get_rank() == 0 else None)


def main() -> None:
    with tempfile.TemporaryDirectory() as storage:  # on a cluster, use storage that all nodes share
        trainer = TorchTrainer(
            train,
            torch_config=TorchConfig(backend="serry"),
            scaling_config=ray.train.ScalingConfig(num_workers=2, resources_per_worker={"CPU": 0.5}),
            run_config=ray.train.RunConfig(storage_path=storage, failure_config=ray.train.FailureConfig(max_failures=1)),
        )
        print("result:", trainer.fit().metrics)


if __name__ == "__main__":
    main()
