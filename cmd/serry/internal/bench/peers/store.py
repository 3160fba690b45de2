"""A worker of serry bench store that uses mooncake.store, whether serry's or Mooncake's. store_worker.go describes the orders."""

import ctypes
import itertools
import mmap
import os
import sys
import time
from collections.abc import Callable
from typing import Any

from mooncake.store import MooncakeDistributedStore

SMALL_KEY, SMALL_VALUE, SMALL_BATCH, VALUE_PARTS, NO_SPACE = 150, 64, 1024, 4, -200


def expect(what: str, got: object, want: object) -> None:
    if got != want:
        sys.exit(f"{what} returned {str(got)[:200]}")


def timed(what: str, call: Callable[[Any], Any], want: Any, keys: Any) -> int:
    """Returns the nanoseconds of a call. Mooncake refuses puts while it evicts, so those are repeated; it skips the keys that it has."""
    begun = time.perf_counter_ns()
    while True:
        got = call(keys)
        spent = time.perf_counter_ns() - begun
        if got == want:
            return spent
        if spent > 60e9 or NO_SPACE not in (got if isinstance(got, list) else [got]):
            expect(what, got, want)


class Worker:
    def __init__(self, master: str, memory: int, buffer: int) -> None:
        self.memory = mmap.mmap(-1, buffer, flags=mmap.MAP_PRIVATE)
        self.half = buffer // 2
        self.memory[:] = os.urandom(self.half) + bytes(self.half)
        self.source = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        self.dest = self.source + self.half
        self.store = MooncakeDistributedStore()
        expect("setup", self.store.setup("127.0.0.1", "P2PHANDSHAKE", memory, 256 << 20, "tcp", "", master), 0)
        expect("register_buffer", self.store.register_buffer(self.source, buffer), 0)
        self.keys = (f"k{n:0{SMALL_KEY - 1}}" for n in itertools.count())
        self.wrong = False

    def compare(self, size: int) -> None:
        self.wrong |= self.memory[:size] != self.memory[self.half : self.half + size]

    def prepare(self, op: str, entries: int, size: int) -> tuple[Callable[[Any], Any], Any]:
        """Returns the call of a case, which takes a key or a list of keys, and its result."""
        s, source, dest = self.store, self.source, self.dest
        values = [self.memory[i * size : (i + 1) * size] for i in range(entries if op.endswith("-bytes") else 1)]
        if entries == 1:
            single: dict[str, tuple[Callable[[Any], Any], Any]] = {
                "put": (lambda key: s.put_from(key, source, size), 0),
                "put-bytes": (lambda key: s.put(key, values[0]), 0),
                "upsert": (lambda key: s.upsert_from(key, source, size), 0),
                "get": (lambda key: s.get_into(key, dest, size), size),
                "get-bytes": (s.get, values[0]),
                "exists": (s.is_exist, 1),
                "miss": (s.is_exist, 0),
                "remove": (lambda key: s.remove(key, True), 0),
            }
            return single[op]
        sizes, zeros, part = [size] * entries, [0] * entries, size // VALUE_PARTS
        sources, dests = ([at + i * size for i in range(entries)] for at in (source, dest))
        from_parts, to_parts = ([list(range(at, at + size, part)) for at in starts] for starts in (sources, dests))
        parts = [[part] * VALUE_PARTS] * entries
        batched: dict[str, tuple[Callable[[Any], Any], Any]] = {
            "put": (lambda keys: s.batch_put_from(keys, sources, sizes), zeros),
            "put-parts": (lambda keys: s.batch_put_from_multi_buffers(keys, from_parts, parts), zeros),
            "put-bytes": (lambda keys: s.put_batch(keys, values), 0),
            "upsert": (lambda keys: s.batch_upsert_from(keys, sources, sizes), zeros),
            "get": (lambda keys: s.batch_get_into(keys, dests, sizes), sizes),
            "get-parts": (lambda keys: s.batch_get_into_multi_buffers(keys, to_parts, parts), sizes),
            "get-bytes": (s.get_batch, values),
            "exists": (s.batch_is_exist, [1] * entries),
            "miss": (s.batch_is_exist, zeros),
            "remove": (lambda keys: s.batch_remove(keys, True), zeros),
        }
        return batched[op]

    def run(self, op: str, entries: int, size: int, calls: int, nanoseconds: int, pause: int) -> list[int]:
        def new_keys() -> Any:
            return next(self.keys) if entries == 1 else list(itertools.islice(self.keys, entries))

        self.memory[:64] = os.urandom(64)
        ctypes.memset(self.dest, 0, entries * size)
        puts, (call, want) = op.startswith("put"), self.prepare(op, entries, size)
        some = min(entries, 256)  # Mooncake's TCP transport fails with more than 1,024 transfers at once
        put = self.prepare("put", some, size)
        batches = [new_keys() for _ in range(0 if puts else calls)]
        for keys in batches if op != "miss" else ():
            for at in range(0, entries, some):
                timed("put", *put, keys if entries == 1 else keys[at : at + some])
        times: list[int] = []
        end = time.perf_counter_ns() + nanoseconds
        while len(times) < calls or (op != "remove" and time.perf_counter_ns() < end):
            keys = new_keys() if puts else batches[len(times) % calls]
            if pause:
                time.sleep(pause / 1e9)
            times.append(timed(op, call, want, keys))
        if puts or op == "upsert":
            timed("get", *self.prepare("get", entries, size), keys)
        if puts or op in ("upsert", "get", "get-parts"):
            self.compare(entries * size)
        for keys in batches if op not in ("miss", "remove") else ():
            timed("remove", *self.prepare("remove", entries, size), keys)
        return times

    def small(self, put: bool, first: int, count: int) -> None:
        end = time.monotonic() + 60
        for at in range(first, first + count, SMALL_BATCH):
            keys = [f"{n:0{SMALL_KEY}}" for n in range(at, min(at + SMALL_BATCH, first + count))]
            span, sizes = len(keys) * SMALL_VALUE, [SMALL_VALUE] * len(keys)
            self.memory[:span] = "".join(key[-SMALL_VALUE:] for key in keys).encode()
            if put:
                pointers = list(range(self.source, self.source + span, SMALL_VALUE))
                expect("batch_put_from", list(self.store.batch_put_from(keys, pointers, sizes)), [0] * len(keys))
                continue
            pointers = list(range(self.dest, self.dest + span, SMALL_VALUE))
            while (got := list(self.store.batch_get_into(keys, pointers, sizes))) != sizes and time.monotonic() < end:
                time.sleep(0.005)
            expect("batch_get_into", got, sizes)
            self.compare(span)


def main() -> None:
    worker = Worker(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
    print("ready", flush=True)
    for line in sys.stdin:
        order, *args = line.split()
        times: list[int] = []
        worker.wrong = False
        if order == "run":
            times = worker.run(args[0], *map(int, args[1:]))
        else:
            worker.small(order == "fill", int(args[0]), int(args[1]))
        print("done", "wrong" if worker.wrong else "right", *times, flush=True)
    os._exit(0)


if __name__ == "__main__":
    main()
