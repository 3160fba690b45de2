"""Ray actors as the ranks of a group. Each of them is killed once, rank 0 too. Ray restarts it, and it rejoins while the others go on.

    python examples/torch/ray_actors.py
"""

import os
import signal
import time

import ray
import serry
import torch
import torch.distributed as dist

RANKS = 3


class Rank:
    def run(self, rank: int, host: str, port: int) -> int:
        """Returns the number of steps that the job has made. After a restart of the actor, Ray calls it again."""
        options = serry.Options(on_failure="continue")
        dist.init_process_group("serry", store=dist.TCPStore(host, port), rank=rank, world_size=RANKS, pg_options=options)
        progress = torch.zeros(2, dtype=torch.int64)  # steps, and replacements
        while True:
            dist.all_reduce(progress, dist.ReduceOp.MAX)  # stands for the model's state, which a replacement gets from the others
            step, replaced = progress.tolist()
            if replaced == RANKS:
                dist.destroy_process_group()
                return int(step)
            if replaced == rank and not ray.get_runtime_context().was_current_actor_reconstructed:
                os.kill(os.getpid(), signal.SIGKILL)
            time.sleep(0.02)
            joined = serry.boundary()
            if joined:
                print(f"step {step}: rank {joined[0]} is back", flush=True)
            progress += torch.tensor([1, len(joined)])


def main() -> None:
    ray.init()
    host = ray.util.get_node_ip_address()
    store = dist.TCPStore(host, 0, is_master=True, wait_for_workers=False)  # in the driver, so that it outlives every rank
    actor = ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)(Rank)
    actors = [actor.remote() for _ in range(RANKS)]
    steps = ray.get([a.run.remote(rank, host, store.port) for rank, a in enumerate(actors)])
    assert len(set(steps)) == 1, steps
    print(f"all {RANKS} ranks were replaced, and ended together at step {steps[0]}")


if __name__ == "__main__":
    main()
