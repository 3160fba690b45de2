"""store_script.py MASTER KIND [PACKAGES]: runs store_cases.txt on whichever mooncake.store is installed, and prints the mismatches.

KIND is serry or mooncake. PACKAGES is a folder with torch, for an environment that has none. The last line says how many cases it has
read. Mooncake skips the sections that are only for its earlier release.
"""

import builtins
import ctypes
import hashlib
import pathlib
import sys
import time
import types

import mooncake
import mooncake.store as module

MASTER, KIND = sys.argv[1:3]
sys.path += sys.argv[3:]

import torch  # noqa: E402

NAMES = "float32 float64 int8 uint8 int16 uint16 int32 uint32 int64 uint64 bool float16 bfloat16 float8_e4m3fn float8_e5m2"
PRIVATE = "_tensor_metadata_size", "_serialize_tensor", "_deserialize_tensor"  # which dir() lacks in Mooncake
SETTINGS = {"local_hostname": "127.0.0.1", "metadata_server": "P2PHANDSHAKE", "master_server_addr": MASTER}


def make(cls, **attributes):
    thing = cls()
    for name, value in attributes.items():
        setattr(thing, name, value)
    return thing


def axis(kind, rank, size, **others):
    return make(module.ParallelAxis, kind=kind, rank=rank, size=size, **others)


def axes(*each):
    return make(module.TensorParallelism, axes=list(each))


def finish(created):
    deadline = time.monotonic() + 60
    while (task := store.query_task(created[0])[0]).status.name in ("PENDING", "PROCESSING") and time.monotonic() < deadline:
        time.sleep(0.01)
    return task.type, task.status


def plain(value):
    """Returns a text in which exact types count: a bool or a numpy integer is not an int."""
    if isinstance(value, torch.Tensor):
        return f"tensor({value.dtype}, {list(value.shape)}, {value.double().flatten().tolist()})"
    if hasattr(type(value), "__members__"):
        return repr(value.name)
    if type(value) in (list, tuple):
        return ("[{}]" if type(value) is list else "({})").format(", ".join(map(plain, value)))
    return repr(value)


store = module.MooncakeDistributedStore()
assert store.setup("127.0.0.1", "P2PHANDSHAKE", 128 << 20, 32 << 20, "tcp", "", MASTER) == 0
registered, unregistered = ctypes.create_string_buffer(1 << 20), ctypes.create_string_buffer(4096)
assert store.register_buffer(ctypes.addressof(registered), len(registered)) == 0
scope = {name: getattr(module, name) for name in [*dir(module), *PRIVATE] if not name.startswith("Engram")} | {
    "mooncake": mooncake,
    "torch": torch,
    "s": store,
    "P": ctypes.addressof(registered),
    "U": ctypes.addressof(unregistered),
    "T": torch.arange(24).reshape(4, 6),
    "DTYPES": [getattr(torch, name) for name in NAMES.split()],
    "MASTER": MASTER,
    "SETTINGS": SETTINGS,
    "string_at": ctypes.string_at,
    "sha256": lambda data: hashlib.sha256(data).hexdigest()[:16],
    "config": lambda **attributes: make(module.ReplicateConfig, **attributes),
    "axis": axis,
    "axes": axes,
    "tp": lambda rank, size, dim: axis("tp", rank, size, split_dim=dim),
    "target": lambda mode, *each: make(module.ReadTarget, mode=mode, parallelism=axes(*each) if each else None),
    "writer": lambda rank, size, dim: types.SimpleNamespace(rank=rank, size=size, split_dim=dim),
    "finish": finish,
}

cases, skipping = 0, False
for number, line in enumerate(pathlib.Path(__file__).with_name("store_cases.txt").read_text("utf-8").splitlines(), 1):
    source, is_case, results = line.partition(" => ")
    if line.startswith("[") and not is_case:
        skipping = line.startswith("[only in ") and KIND != "serry"
        continue
    if skipping:
        cases += bool(is_case)
        continue
    if not is_case:
        exec(line, scope)
        continue
    theirs, _, ours = results.partition(" serry: ")
    expected = ours if ours and KIND == "serry" else theirs
    try:
        got = plain(eval(source, scope))
    except Exception as err:
        got = type(err).__name__ if type(err).__name__ == expected else repr(err)
    if got != (expected if expected.endswith("Error") and hasattr(builtins, expected) else plain(eval(expected, scope))):
        print(f"line {number}: {source}\n    got  {got}\n    want {expected}", flush=True)
    cases += 1
print(cases, "cases", flush=True)
