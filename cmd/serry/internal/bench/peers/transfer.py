"""A worker of serry bench transfer that uses mooncake.engine, whether serry's or Mooncake's. transfer_worker.go describes the orders."""

import ctypes
import mmap
import os
import sys
import time
import zlib
from collections.abc import Callable

from mooncake.engine import TransferEngine


def offsets(entries: int, size: int) -> range:
    return range(0, 2 * entries * size, 2 * size)


def fill(view: memoryview) -> None:
    """Repeats a random block in place, because a temporary copy would hide the peak memory of a batch."""
    done = min(4099, len(view))
    view[:done] = os.urandom(done)
    while (more := min(done, len(view) - done)) > 0:
        view[done : done + more] = view[:more]
        done += more


def timed(call: Callable[[], int], nanoseconds: int) -> list[int]:
    # Mooncake's first call after some seconds of idleness may fail, and it connects again a second later.
    for _ in range(5):
        if call() == 0:
            break
        time.sleep(0.5)
    print("begun", flush=True)
    times: list[int] = []
    now = time.perf_counter_ns()
    end = now + nanoseconds
    while now < end or len(times) < 3:
        if call() != 0:
            sys.exit("a transfer failed")
        before, now = now, time.perf_counter_ns()
        times.append(now - before)
    return times


def main() -> None:
    engine, length = TransferEngine(), int(sys.argv[1])
    if engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") != 0:
        sys.exit("the engine did not start")
    if sys.argv[2] == "true":
        base = engine.allocate_managed_buffer(length)
    else:
        memory = mmap.mmap(-1, length, flags=mmap.MAP_PRIVATE)
        base = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        base = 0 if engine.register_memory(base, length) else base
    if not base:
        sys.exit("the engine has no memory")
    view = memoryview((ctypes.c_char * length).from_address(base)).cast("B")
    ctypes.memset(base, 1, length)

    def run(peer: str, op: str, entries: int, size: int, nanoseconds: int) -> list[int]:
        remote = engine.get_first_buffer_address(peer)
        if entries == 1:
            one = engine.transfer_sync_write if op == "write" else engine.transfer_sync_read
            return timed(lambda: one(peer, base, remote, size), nanoseconds)
        many = engine.batch_transfer_sync_write if op == "write" else engine.batch_transfer_sync_read
        batch = [base + at for at in offsets(entries, size)], [remote + at for at in offsets(entries, size)], [size] * entries
        return timed(lambda: many(peer, *batch), nanoseconds)

    print(f"ready 127.0.0.1:{engine.get_rpc_port()}", flush=True)
    for line in sys.stdin:
        order, *args = line.split()
        if order == "run":
            print("done", *run(args[0], args[1], *map(int, args[2:])), flush=True)
            continue
        entries, size, checksum = int(args[0]), int(args[1]), 0
        span = (2 * entries - 1) * size
        if order == "fill":
            fill(view[:span])
        for at in offsets(entries, size):
            checksum = zlib.crc32(view[at : at + size], checksum)
        print("done", checksum, flush=True)
    os._exit(0)


if __name__ == "__main__":
    main()
