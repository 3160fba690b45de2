"""What a rank of the benchmark does: the same operations over gloo and over serry, a few calls at a time in turns, and notes when it
entered and left each call, on the clock that all processes of a host share."""

import ctypes
import gc
import json
import mmap
import os
import random
import time
from datetime import timedelta

import serry
import torch
import torch.distributed as dist
import torch.testing._internal.distributed.fake_pg  # noqa: F401  registers the backend "fake", which does nothing

ROUNDS = 10  # turns of each backend
F32, SUM = 1, 1  # as in serry.h
OPS = {"all_reduce": 2, "all_gather_single": 3, "all_to_all_single": 4, "broadcast": 5, "reduce_scatter_single": 7}


def operations(bytes_, ranks):
    """name: a call of torch.distributed with the group as argument, its input and its output. bytes_ is what a rank gives, as f32:
    at least an element for each rank where it is parted."""
    n = max(bytes_ // 4, 1)
    t, whole, part = torch.ones(n), torch.ones(n * ranks), torch.ones(max(n // ranks, 1))
    parts, other = part.repeat(ranks), part.repeat(ranks)
    calls = {
        "all_reduce": (lambda g: dist.all_reduce(t, group=g), t, t),
        "reduce_scatter_single": (lambda g: dist.reduce_scatter_single(part, parts, group=g), parts, part),
        "broadcast": (lambda g: dist.broadcast(t, group_src=0, group=g), t, t),
        "all_gather_single": (lambda g: dist.all_gather_single(whole, t, group=g), t, whole),
        "all_to_all_single": (lambda g: dist.all_to_all_single(other, parts, group=g), parts, other),
    }
    if bytes_ == 8:
        calls["barrier"] = lambda g: dist.barrier(g), None, None
        if ranks == 2:
            calls["all_reduce, asynchronous"] = lambda g: dist.all_reduce(t, group=g, async_op=True).wait(), t, t
    return calls


def from_c(group, name, *tensors):
    """The same operation on the same group and memory, without torch: serry_run of libserry.so.0."""
    class Buffer(ctypes.Structure):
        _fields_ = [("data", ctypes.c_void_p), ("bytes", ctypes.c_uint64)]

    class Call(ctypes.Structure):  # serry_call
        _fields_ = [("size", ctypes.c_uint32), ("op", ctypes.c_uint8), ("dtype", ctypes.c_uint8), ("reduce", ctypes.c_uint8),
                    ("flags", ctypes.c_uint8), ("root", ctypes.c_int32), ("tag", ctypes.c_uint32), ("in_", ctypes.POINTER(Buffer)),
                    ("out", ctypes.POINTER(Buffer)), ("in_count", ctypes.c_uint32), ("out_count", ctypes.c_uint32),
                    ("in_parts", ctypes.c_void_p), ("out_parts", ctypes.c_void_p), ("timeout", ctypes.c_int64), ("factor", ctypes.c_double)]

    in_, out = (ctypes.pointer(Buffer(t.data_ptr(), t.nbytes)) for t in tensors)
    call = Call(size=ctypes.sizeof(Call), op=OPS[name], dtype=F32, reduce=SUM, in_=in_, out=out, in_count=1, out_count=1)
    run = ctypes.CDLL(os.path.join(os.path.dirname(serry.__file__), "libserry.so.0")).serry_run
    run.argtypes = [ctypes.c_uint64, ctypes.POINTER(Call), ctypes.c_void_p, ctypes.c_void_p]
    handle = group._get_backend(torch.device("cpu")).handle

    def go(_group):
        if code := run(handle, call, None, None):
            raise RuntimeError(f"serry_run: {code}")

    return go


def meeting(folder, rank, ranks):
    """The least that a backend in which ranks agree must do: a function that returns when all have called it."""
    with open(f"{folder}/meeting{ranks}", "a+b") as f:
        f.truncate(8 * ranks)
        calls = memoryview(mmap.mmap(f.fileno(), 0)).cast("q")

    def meet():
        calls[rank] = mine = calls[rank] + 1
        while min(calls) < mine:
            os.sched_yield()

    return meet


def turn(call, group, calls):
    """[entry, exit] of each call, in nanoseconds."""
    clock, entered, left = time.perf_counter_ns, [0] * calls, [0] * calls
    gc.disable()
    for i in range(calls):
        entered[i] = clock()
        call(group)
        left[i] = clock()
    gc.enable()
    return entered, left


def on_gpus(rank, ranks, folder, sizes, calls, other="nccl"):
    """serry beside another backend, with a GPU for each rank. A call ends when its stream is idle, since NCCL only enqueues."""
    torch.accelerator.set_device_index(rank)
    device = torch.device(torch.accelerator.current_accelerator().type, rank)
    backend = f"cpu:serry,{device.type}:serry"
    dist.init_process_group(backend, init_method=f"file://{folder}/store{ranks}", rank=rank, world_size=ranks, timeout=timedelta(seconds=120))
    groups = {"serry": dist.group.WORLD, "nccl": dist.new_group(backend=other)}
    notes, stream = [], torch.accelerator.current_stream()
    for bytes_ in sizes:
        with device:
            cases = operations(bytes_, ranks)
        for name in OPS:
            def finished(group, call=cases[name][0]):
                call(group)
                stream.synchronize()

            for group in groups.values():
                turn(finished, group, 3)
            for round_ in range(ROUNDS):
                for who, group in random.Random(round_).sample(list(groups.items()), len(groups)):
                    dist.barrier()
                    notes.append([name, bytes_, who, *turn(finished, group, calls)])
    with open(f"{folder}/{ranks}.{rank}.json", "w") as f:
        json.dump(notes, f)
    dist.barrier()
    dist.destroy_process_group()


def main(rank, ranks, folder, sizes, calls):
    torch.set_num_threads(1)
    dist.init_process_group("serry", init_method=f"file://{folder}/store{ranks}", rank=rank, world_size=ranks, timeout=timedelta(seconds=120))
    gloo = dist.new_group(backend="gloo")
    groups = {"serry": dist.group.WORLD, "gloo": gloo, "nothing": dist.new_group(backend="fake")}
    notes, meet = [], meeting(folder, rank, ranks)
    for bytes_ in sizes:
        cases = operations(bytes_, ranks)
        for name, (call, *tensors) in cases.items():
            runs = {k: (call, g) for k, g in groups.items() if k != "nothing" or bytes_ <= 1024}
            if bytes_ <= 16384:  # with the smallest tensors: the backend that does nothing copies them
                runs["meeting"] = lambda g, call=operations(8, ranks)[name][0]: (call(g), meet()), groups["nothing"]
            if bytes_ >= 1 << 20:
                runs["C"] = from_c(dist.group.WORLD, name, *tensors), None
            if name == "reduce_scatter_single" and bytes_ > 16384:  # its bar, in the same turns
                runs["all_reduce"] = cases["all_reduce"][0], dist.group.WORLD
            for each, group in runs.values():
                turn(each, group, 3)
            for round_ in range(ROUNDS):  # each in another order: a turn inherits caches, and who is on which core
                for who, (each, group) in random.Random(round_).sample(list(runs.items()), len(runs)):
                    dist.barrier(gloo)
                    n = calls if bytes_ <= 16384 else 20
                    notes.append([name, bytes_, who, *turn(each, group, n)])
    with open(f"{folder}/{ranks}.{rank}.json", "w") as f:
        json.dump(notes, f)
    dist.barrier()
    dist.destroy_process_group()
