"""The serving loops behind one interface, for test_serving_rules.py. ep/moe/testdata/loop is the same for Go.

A rank listens on a socket in the job's folder, and answers a line with JSON:

    state 0        whether it is ready, and its counters
    pass N         a token for each expert through all layers, in N chunks each; the results must be exact
    busy 0         such passes until the file rest.RANK exists; "repeat 0" stays in layer 0
    raise EXPERT   a token on which that expert raises; likewise "crash" and "hang"

The files slow.RANK, stuck.RANK and unreadable.RANK spoil a rank's storage, and broken.RANK its experts.
"""

import functools
import itertools
import json
import os
import pathlib
import queue
import random
import socket
import threading
import time
from datetime import timedelta

import serry
import torch
import torch.distributed as dist

EXPERTS, HIDDEN = 12, 4
MARKS = {"raise": -1.0, "crash": -2.0, "hang": -3.0}


def scale(layer, expert):
    return 1.0 + layer + expert


class Loop:
    """A subclass gives start, send, state and serve."""

    def __init__(self, rank):
        self.rank, self.folder = rank, pathlib.Path(os.environ["FOLDER"])
        self.size, self.layers, self.timeout = (int(os.environ[name]) for name in ("WORLD_SIZE", "LAYERS", "TIMEOUT"))
        self.loads = self.steps = 0
        self.requests = queue.Queue()

    def main(self):
        torch.set_num_threads(1)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(str(self.folder / str(os.getpid())))
        listener.listen()
        self.start()
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()
        self.serve()

    def has(self, name):
        return (self.folder / f"{name}.{self.rank}").exists()

    def reach_storage(self):
        if self.has("stuck"):
            time.sleep(3600)

    def load(self, count):
        """Stands for reading so many experts of single layers."""
        if self.has("unreadable"):
            raise OSError("the storage is gone")
        time.sleep(self.has("slow") * count * 3 * self.timeout / (4 * self.layers))
        self.loads += count

    def check_rows(self, rows):
        if (rows == MARKS["raise"]).any() or self.has("broken"):
            raise ValueError("a bad row")
        if (rows == MARKS["crash"]).any():
            os._exit(9)
        if (rows == MARKS["hang"]).any():
            time.sleep(3600)

    def answer(self, connection, command, number):
        """Runs a command, and returns its error."""
        error, everything = None, list(range(EXPERTS))
        try:
            if command == "pass":
                for i in range(number * self.layers):
                    self._checked(i // number, everything, random.randint(1, 9))
            elif command in ("busy", "repeat"):
                for i in itertools.takewhile(lambda _: not self.has("rest"), itertools.count()):
                    self._checked(i % self.layers * (command == "busy"), everything, 1)
            else:
                self._checked(0, [number], MARKS[command])
        except Exception as raised:
            error = raised
        with connection:
            connection.sendall(json.dumps({"error": repr(error)} if error else {}).encode())
        return error

    def _checked(self, layer, chosen, value):
        x = torch.full((len(chosen), HIDDEN), float(value))
        out = self.send(layer, x, torch.tensor(chosen)[:, None], torch.ones(len(chosen), 1))
        self.steps += 1
        assert torch.equal(out, x * torch.tensor([[scale(layer, expert)] for expert in chosen])), "WRONG"

    def _accept(self, listener):
        while True:
            connection = listener.accept()[0]
            command, number = connection.recv(100).decode().split()
            if command == "state":
                with connection:
                    connection.sendall(json.dumps(self.state() | {"loads": self.loads, "steps": self.steps}).encode())
            else:
                self.requests.put((connection, command, int(number)))


class Transformers(Loop):
    """Its modules have transformers' interface for experts. The files of real models are read in test_transformers.py."""

    def start(self):
        from serry.transformers import _checkpoint, _loading

        loop = self

        class Experts(torch.nn.Module):
            has_gate = is_transposed = False

            def __init__(self, layer):
                super().__init__()
                self.num_experts, self.scales = EXPERTS, torch.nn.Parameter(rows(layer, range(EXPERTS)))

            def forward(self, x, ids, weights):
                loop.check_rows(x)
                return (self.scales[ids] * x[:, None] * weights[:, :, None]).sum(1)

        def rows(layer, experts):
            return torch.tensor([[scale(layer, expert)] * HIDDEN for expert in experts])

        def read(_, experts):
            self.reach_storage()
            self.load(len(experts) * self.layers)
            return [[rows(layer, experts)] for layer in range(self.layers)]

        _loading.read_experts = read
        _checkpoint.Checkpoint._pretrained = lambda _: self
        dist.init_process_group("serry", f"file://{self.folder}/torch", timedelta(seconds=self.timeout), self.size, self.rank)
        if not serry.joined().replacement:
            self.load(4 * self.layers)
        self.model = torch.nn.ModuleList(map(Experts, range(self.layers)))
        self.experts = serry.transformers.parallelize(self.model)

    def send(self, layer, x, ids, weights):
        with torch.no_grad():
            return self.model[layer](x, ids, weights)

    def state(self):
        ready = self.experts.ready()
        return {"ready": ready, "settled": ready, "ranks": len(self.experts.ranks)}

    def serve(self):
        with self.experts.serving():
            while True:
                self.experts.ready()
                try:
                    self.answer(*self.requests.get(timeout=0.5))
                except queue.Empty:
                    pass


class VLLM(Loop):
    """serry_vllm's Rounds around a plain kernel. As in a worker, an error ends the rank."""

    coverage = None

    def start(self):
        from serry.ep import _world
        from serry_vllm._layer import Layer
        from serry_vllm._plan import Shares
        from serry_vllm._rounds import Rounds

        def rows(layer, experts):
            return torch.tensor([[scale(layer, expert)] * HIDDEN for expert in experts])

        def kernel(scales, x, weights, slots):
            self.check_rows(x)
            return (scales[slots.long()] * x[:, None] * weights[:, :, None]).sum(1)

        def read(layer, experts):
            self.load(len(experts))
            return [rows(layer, experts)]

        def observe(coverage):
            self.coverage = coverage or self.coverage

        shares = Shares(1, self.size, 1 if (self.folder / "one-replica").exists() else 2)
        held = shares.of(self.rank, EXPERTS)
        tensors = [torch.zeros(shares.slots(EXPERTS), HIDDEN) for _ in range(self.layers)]
        for layer, scales in enumerate(tensors):
            scales[: len(held)] = read(layer, held)[0]
        layers = [Layer(functools.partial(kernel, scales), HIDDEN, 1, torch.float32) for scales in tensors]
        world = _world.join(dist.FileStore(f"{self.folder}/torch"), "test", self.rank, self.size, timedelta(hours=1), rejoin=None)
        timeout, weights = timedelta(seconds=self.timeout), [[scales] for scales in tensors]
        self.rounds = Rounds(world, timeout, shares, EXPERTS, layers, weights, read, "url", observe, reach=self.reach_storage)
        self.rounds.serve()

    def send(self, layer, x, ids, weights):
        return self.rounds.run(layer, x, weights, ids)

    def state(self):
        c = self.coverage
        return {"ready": not c.missing_experts, "settled": not c.missing_replicas, "ranks": sum(map(bool, c.urls))}

    def serve(self):
        idle = 0
        while True:
            try:
                if error := self.answer(*self.requests.get(timeout=min(0.1, 0.002 * idle))):
                    raise error
            except queue.Empty:
                idle = 0 if self.rounds.serve() else idle + 1


def main(rank, kind):
    try:
        {"transformers": Transformers, "vllm": VLLM}[kind](rank).main()
    except Exception as error:
        print(repr(error), flush=True)
        os._exit(1)
