"""A trainer sends weights to three workers. One is killed in mid-update, and restarts after the trainer has gone.

Run it with: python examples/torch/weight_updates.py
"""

import multiprocessing
import os
import signal
import zlib
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

import serry.weights
import torch


def new_model() -> torch.nn.Module:
    return torch.nn.Sequential(*(torch.nn.Linear(1024, 1024, dtype=torch.bfloat16) for _ in range(16)))


def checksum(model: torch.nn.Module) -> str:
    return f"{zlib.crc32(b''.join(t.view(torch.uint8).numpy().tobytes() for t in model.state_dict().values())):08x}"


def trainer(pipe: Connection) -> None:
    model = new_model()
    with serry.weights.Publisher(model) as publisher:
        pipe.send(publisher.address)
        while version := pipe.recv():
            for t in model.state_dict().values():  # like a step of reinforcement learning, this changes 1 % of the elements
                t.view(-1)[version::100] += 0.01
            publisher.publish(version, model)
            pipe.send(f"published version {version}, checksum {checksum(model)}")


def worker(pipe: Connection, peer: str) -> None:
    model = new_model()
    with serry.weights.Receiver(model, peers=[peer]) as receiver:
        pipe.send(receiver.address)
        while order := pipe.recv():
            receiver.fetch()  # a server would go on with its old weights meanwhile
            if order == "die":
                os.kill(os.getpid(), signal.SIGKILL)
            receiver.wait()
            share = receiver.status.received_bytes / receiver.status.total_bytes
            pipe.send(f"has version {receiver.switch()}, checksum {checksum(model)}, for {share:.0%} of the bytes")


class Child:
    """A process that follows orders."""

    def __init__(self, name: str, program: Callable[..., None], *arguments: str) -> None:
        self.pipe, other = multiprocessing.Pipe()
        self.process = multiprocessing.get_context("fork").Process(target=program, args=(other, *arguments), name=name, daemon=True)
        self.process.start()
        other.close()
        self.address: str = self.pipe.recv()


def tell(children: list[Child], *orders: Any) -> None:
    for child, order in zip(children, orders, strict=True):
        child.pipe.send(order)
    for child in children:
        try:
            print(child.process.name, child.pipe.recv())
        except EOFError:
            print(child.process.name, "has ended")


def main() -> None:
    torch.set_num_threads(1)
    source = Child("the trainer", trainer)
    workers = [Child(f"worker {i}", worker, source.address) for i in range(3)]
    tell([source], 1)
    tell(workers, "update", "update", "update")
    tell([source], 2)
    tell(workers, "die", "update", "update")
    tell([source], None)
    tell([Child("the restarted worker 0", worker, workers[1].address)], "update")


if __name__ == "__main__":
    main()
