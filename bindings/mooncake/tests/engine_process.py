"""An engine that runs the calls that it reads from stdin. It uses only Mooncake's interface, so either implementation can run it."""

import ast
import ctypes
import functools
import hashlib
import os
import pathlib
import random
import runpy
import sys

from mooncake import engine as module

engine = module.TransferEngine()
kept = []


def alloc(size, seed=None):
    """Returns the address of zeros, or of random bytes."""
    kept.append(ctypes.create_string_buffer(b"" if seed is None else random.Random(seed).randbytes(size), size))
    return ctypes.addressof(kept[-1])


def digest(address, size):
    return hashlib.sha256(ctypes.string_at(address, size)).hexdigest()


@functools.cache
def gpu():
    return runpy.run_path(str(pathlib.Path(__file__).parents[2] / "python/tests/gpu_driver.py"))["GPU"](0)


def gpu_alloc(size, seed=None, stream=None):
    """Like alloc. With a stream, filling the memory is only enqueued."""
    return gpu().upload(bytes(size) if seed is None else random.Random(seed).randbytes(size), stream)


def gpu_digest(address, size):
    return hashlib.sha256(gpu().download(address, size)).hexdigest()


def notified_write(peer, local, remote, size, name, msg):
    return engine.batch_transfer_sync(peer, [local], [remote], [size], module.Write, module.TransferNotify(name, msg))


def notifications():
    return [(n.name, n.msg) for n in engine.get_notifies()]


def words(*rows):
    import numpy

    return numpy.array(rows, "int64")


def evaluate(expression):
    return eval(expression)


for line in sys.stdin:
    name, args = ast.literal_eval(line)
    try:
        result = (globals().get(name) or getattr(engine, name))(*args)
    except TypeError:
        result = "TypeError"
    os.write(1, f"{result!r}\n".encode())
