"""A worker of serry bench store that uses mooncake.store, whether serry's or Mooncake's. store_worker.go describes the orders."""

import ctypes
import itertools
import mmap
import os
import sys
import time
from collections.abc import Callable

from mooncake.store import MooncakeDistributedStore

SMALL_KEY, SMALL_VALUE, SMALL_BATCH, LEAST_CALLS, WINDOW_BYTES = 150, 64, 1024, 3, 64 << 20


def expect(what: str, got: object, want: object) -> None:
    if got != want:
        sys.exit(f"{what} returned {str(got)[:200]}")


class Worker:
    def __init__(self, master: str, memory: int, buffer: int) -> None:
        self.memory = mmap.mmap(-1, buffer, flags=mmap.MAP_PRIVATE)
        self.half = buffer // 2
        self.memory[:] = os.urandom(self.half) + bytes(self.half)
        self.source = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        self.dest = self.source + self.half
        self.store = MooncakeDistributedStore()
        expect("setup", self.store.setup("127.0.0.1", "P2PHANDSHAKE", memory, 16 << 20, "tcp", "", master), 0)
        expect("register_buffer", self.store.register_buffer(self.source, buffer), 0)
        self.keys = (f"key-{n}" for n in itertools.count())
        self.wrong = False

    def compare(self, size: int) -> None:
        self.wrong |= self.memory[:size] != self.memory[self.half : self.half + size]

    def remove(self, keys: list[str]) -> None:
        expect("batch_remove", list(self.store.batch_remove(keys, True)), [0] * len(keys))

    def puts(self, op: str, size: int, nanoseconds: int) -> list[int]:
        first = op == "put-first"
        put, args = (self.store.put, (self.memory[:size],)) if op == "put-bytes" else (self.store.put_from, (self.source, size))
        count = LEAST_CALLS if first else max(LEAST_CALLS, min(256, WINDOW_BYTES // size))
        times: list[int] = []
        warm = first
        while not times or (sum(times) < nanoseconds and not first):
            keys = list(itertools.islice(self.keys, count))
            for key in keys:
                begun = time.perf_counter_ns()
                code = put(key, *args)
                spent = time.perf_counter_ns() - begun
                expect(op, code, 0)
                if warm:
                    times.append(spent)
            expect("get_into", self.store.get_into(keys[-1], self.dest, size), size)
            self.compare(size)
            if not first:
                self.remove(keys)
            warm = True
        return times

    def reads(self, op: str, entries: int, size: int, nanoseconds: int) -> list[int]:
        store, dest = self.store, self.dest
        keys, sizes = list(itertools.islice(self.keys, entries)), [size] * entries
        key, pointers = keys[0], [dest + i * size for i in range(entries)]
        expect("batch_put_from", list(store.batch_put_from(keys, [p - self.half for p in pointers], sizes)), [0] * entries)
        ctypes.memset(dest, 0, entries * size)
        calls: dict[tuple[str, bool], tuple[Callable[[], object], object]] = {
            ("get", False): (lambda: store.get_into(key, dest, size), size),
            ("get", True): (lambda: store.batch_get_into(keys, pointers, sizes), sizes),
            ("get-bytes", False): (lambda: store.get(key), self.memory[:size]),
            ("exists", False): (lambda: store.is_exist(key), 1),
            ("exists", True): (lambda: store.batch_is_exist(keys), [1] * entries),
        }
        call, want = calls[op, entries > 1]
        expect(op, call(), want)
        times: list[int] = []
        end = time.perf_counter_ns() + nanoseconds
        while (begun := time.perf_counter_ns()) < end or len(times) < LEAST_CALLS:
            got = call()
            times.append(time.perf_counter_ns() - begun)
            expect(op, got, want)
        if op == "get":
            self.compare(entries * size)
        self.remove(keys)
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
            op, (entries, size, nanoseconds) = args[0], map(int, args[1:])
            worker.memory[:64] = os.urandom(64)
            times = worker.puts(op, size, nanoseconds) if op.startswith("put") else worker.reads(op, entries, size, nanoseconds)
        else:
            worker.small(order == "fill", int(args[0]), int(args[1]))
        print("done", "wrong" if worker.wrong else "right", *times, flush=True)
    os._exit(0)


if __name__ == "__main__":
    main()
