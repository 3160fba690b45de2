"""A rank over torch.distributed: ranks.py SOCKET ARENA NAME=BACKEND ..., with RANK, WORLD_SIZE and STORE (a file) in the environment.

It is what rank.h says, with a connection for each backend: serry has the default group, gloo another one.
"""

import gc
import mmap
import os
import selectors
import socket
import sys
import time

import serry
import torch
import torch.distributed as dist

PAGE = 4096


def value(rank, n, salt, first=0):
    """n elements of what a rank gives, from the first on: small numbers, so that sums are exact."""
    return (torch.arange(first, first + 1000) % 5 + 5 * rank + salt).float().repeat(n // 1000 + 1)[:n]


class Library:
    """Calls of one backend on buffers in an arena."""

    def __init__(self, group, arena):
        self.group, self.arena = group, arena
        self.rank, self.ranks = dist.get_rank(), dist.get_world_size()
        self.next = self.salt = 0

    def place(self, op, in_place, bytes_, set_):
        """in and out of a call: views of the arena, in pages of their own."""
        n, stride = bytes_ // 4, -(-bytes_ // PAGE) * PAGE // 4
        part = n // self.ranks
        first = self.arena[2 * stride * set_ :][:n]
        second = first if in_place else self.arena[2 * stride * set_ + stride :][:n]
        mine = slice(part * self.rank, part * (self.rank + 1))
        if op == "all_gather":
            return first[mine] if in_place else first[:part], second
        if op == "reduce_scatter":
            return first, second[mine] if in_place else second[:part]
        return first, second

    def call(self, op, in_place, given, out):
        """What to call, without arguments; None: torch has no such call."""
        g = self.group
        if op == "all_reduce" and in_place:
            return lambda: dist.all_reduce(out, group=g)
        if op == "broadcast":
            return lambda: dist.broadcast(out, 0, group=g)
        if op == "all_gather":
            return lambda: dist.all_gather_single(out, given, group=g)
        if op == "reduce_scatter":
            return lambda: dist.reduce_scatter_single(out, given, group=g)
        if op == "all_to_all":
            return lambda: dist.all_to_all_single(out, given, group=g)
        if op == "send":
            return lambda: dist.send(given, 1, group=g) if self.rank == 0 else dist.recv(out, 0, group=g)
        if op == "barrier":
            return lambda: dist.barrier(g)
        return None

    def expected(self, op, n, salt):
        """The result of the last call, whose buffers have n elements."""
        part, ranks = n // self.ranks, range(self.ranks)
        mine = part * self.rank
        if op == "all_gather":
            return torch.cat([value(r, part, salt) for r in ranks])
        if op == "all_to_all":
            return torch.cat([value(r, part, salt, mine) for r in ranks])
        if op in ("broadcast", "send"):
            return value(0, n, salt)
        if op == "reduce_scatter":
            return sum(value(r, part, salt, mine) for r in ranks)
        return sum(value(r, n, salt) for r in ranks)

    def turn(self, op, dtype, *numbers):
        in_place, bytes_, sets, warm, calls, apart, check = map(int, numbers)
        buffers = [self.place(op, in_place, bytes_, s) for s in range(sets)]
        turns = [self.call(op, in_place, *b) for b in buffers]
        if turns[0] is None or dtype != "f32":
            return "none"
        clock, at, first = time.perf_counter_ns, [0] * (2 * calls), self.next
        gc.disable()
        for i in range(-warm, calls):
            run = turns[(first + i + warm) % sets]
            if apart or i == 0:
                dist.barrier(self.group)
            entered = clock()
            run()
            left = clock()
            if i >= 0:
                at[2 * i], at[2 * i + 1] = entered, left
        if check or calls > 20:  # the check, or a long answer, would take the core of a rank that is still timed
            dist.barrier(self.group)
        gc.enable()
        self.next, self.salt = first + warm + calls, (self.salt + 1) % 4
        if check and op != "barrier":
            given, out = buffers[0]
            given.copy_(value(self.rank, len(given), self.salt))
            turns[0]()
            if not torch.equal(out, self.expected(op, bytes_ // 4, self.salt)):
                return f"wrong rank {self.rank}, {op}: not what the ranks gave"
        return f"times {' '.join(map(str, at))}"

    def survive(self, left):
        one = torch.ones(1)
        dist.all_reduce(one, group=self.group)
        active = sum(serry.active_ranks())
        return "ok" if one.item() == active == int(left) else f"wrong rank {self.rank}: {one.item()} of {active} ranks, want {left}"


def main(path, arena_bytes, *names):
    torch.set_num_threads(1)
    options = serry.Options(on_failure="continue")
    dist.init_process_group("serry", init_method=f"file://{os.environ['STORE']}", rank=int(os.environ["RANK"]),
                            world_size=int(os.environ["WORLD_SIZE"]), pg_options=options)  # fmt: skip
    arena = torch.frombuffer(mmap.mmap(-1, int(arena_bytes), flags=mmap.MAP_PRIVATE), dtype=torch.float32).fill_(1)
    ready = selectors.DefaultSelector()
    for name, backend in (n.split("=") for n in names):
        group = dist.group.WORLD if backend == "serry" else dist.new_group(backend=backend)
        link = socket.socket(socket.AF_UNIX)
        link.connect(path)
        stream = link.makefile("rw")
        stream.write(f"hello {name} {dist.get_rank()}\n")
        stream.flush()
        ready.register(link, selectors.EVENT_READ, (stream, Library(group, arena)))
    while ready.get_map():
        for key, _ in ready.select():
            stream, library = key.data
            words = stream.readline().split()
            if not words:  # the benchmark has hung up
                ready.unregister(key.fileobj)
                continue
            what = library.survive if words[0] == "survive" else library.turn
            stream.write(what(*words[1:]) + "\n")
            stream.flush()
    os._exit(0)  # gloo's end waits for ranks that may be dead


if __name__ == "__main__":
    main(*sys.argv[1:])
