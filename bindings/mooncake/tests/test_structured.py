"""mooncake.structured_object_store, as Miles calls it."""

import ctypes
import json
import pathlib
import random

import engines
import numpy as np
import pytest
import torch
from mooncake._store import structured
from mooncake._store.members import Members
from mooncake.store import ReplicateConfig, _serialize_tensor
from mooncake.structured_object_store import FieldSchema, MooncakeBundleTransfer, export_ref, import_ref, tensor_object_buffer
from pools import Pool

VALUES = [
    None, True, 2**70, float("inf"), "é\0", b"", b"ab", (1, [2, (3,)]), {1: {"dict": 2}}, np.float32(0.5), np.array(3), np.zeros((0, 2)),
    np.arange(6).reshape(2, 3).T, np.array(["a", "bc"]), np.array([{"a": 1}, None]), torch.tensor(1.5), torch.zeros(0, 3),
    torch.arange(6).reshape(2, 3).T, torch.arange(4)[::2], torch.ones(3, dtype=torch.bfloat16), torch.tensor([True]),
]  # fmt: skip


def stored(value):
    return bytearray(b"".join(structured.encode(value)))


def test_values_come_back_as_they_were():
    assert repr(structured.decode(stored(VALUES))) == repr(VALUES)
    with pytest.raises(TypeError, match="a set cannot be stored"):
        stored([{1}])


def test_format_1():
    tree = b'{"dict":[["a",{"tuple":[{"array":["<i2",[2],[0,4]]},{"tensor":["uint8",[1],[64,1]]}]}]]}'
    fixture = (b"SRYOBJ01" + len(tree).to_bytes(8, "little") + tree).ljust(128, b"\0") + b"\1\0\2\0".ljust(64, b"\0") + b"\7"
    assert repr(structured.decode(bytearray(fixture))) == repr({"a": (np.array([1, 2], "int16"), torch.tensor([7], dtype=torch.uint8))})


def test_damaged_objects_are_refused():
    whole, rng, refused = stored(VALUES), random.Random(0), 0
    for _ in range(2000):
        damaged = whole[: rng.choice([len(whole), rng.randrange(1, len(whole))])]
        damaged[rng.randrange(min(len(damaged), 700))] = rng.choice(b'0123456789-[]{}",:Oe.')
        try:
            structured.decode(damaged)
        except ValueError as error:
            assert "not a structured object" in str(error)
            refused += 1
    assert refused > 1000


def test_damaged_objects_are_refused_when_read_in_parts():
    class Store(bytes):
        def get_size(self, _):
            return len(self)

        def _get_ranges(self, keys, addresses, offsets, sizes):
            for address, offset, size in zip(addresses, offsets, sizes, strict=True):
                assert 0 <= offset < offset + size <= len(self)
                ctypes.memmove(address, self[offset : offset + size], size)
            return sizes

    whole = stored({"a": (np.ones((4, 3)), None), "b": (VALUES[5:13], None), "c": (torch.ones(2, 2), None)})
    rng, refused = random.Random(0), 0
    for _ in range(2000):
        damaged, out = whole[: rng.choice([len(whole)] * 3 + [rng.randrange(1, len(whole))])], np.zeros((3, 3))
        damaged[rng.randrange(min(len(damaged), 400))] = rng.choice(b'0123456789-[]{}",:Oe.')
        try:
            members = Members(Store(damaged), "key")
            [members.read(name, slice(0, 4, 2), None, out[:2] if name == "a" else None) for name in members.pairs]
        except ValueError:
            refused += 1
        assert not out[2].any()
    assert 1000 < refused < 2000


def test_rollouts(tmp_path):
    with Pool(tmp_path) as pool:
        pool.start_master()
        writer, reader = (MooncakeBundleTransfer(pool.store(size), key_prefix="miles") for size in (16 << 20, 0))
        data = {
            "tokens": [torch.tensor([1, 2], dtype=torch.int32), [3], []],
            "experts": [np.ones((2, 2), "int32"), None],
            "rewards": [0.1, 1],
            "images": [{"pixels": torch.ones(2)}],
            "step": 7,
        }
        schemas = {
            "tokens": FieldSchema(codec="typed_ragged", nullable=False, metadata={"section": "non_tensor_batch"}),
            "experts": FieldSchema("typed_ragged"),
            "rewards": FieldSchema("ndarray", False, {"dtype": "float32"}),
            "images": FieldSchema("ragged_tensor_dict"),
            "step": FieldSchema("auto", False),
        }
        ref = writer.put(data, type="dict", namespace="miles", chunk_bytes=None, config=ReplicateConfig(), field_schemas=schemas)
        handle = json.loads(json.dumps(export_ref(ref)))
        got = reader.get(import_ref(handle), type="dict")
        MooncakeBundleTransfer.release_result(got)
        for _ in range(2):
            reader.cleanup_dataproto(import_ref(handle))
        assert repr(got) == repr(data | {"tokens": [[1, 2], [3], []], "rewards": [float(np.float32(0.1)), 1.0]})
        with pytest.raises(RuntimeError, match="removed or evicted"):
            reader.get(handle, type="dict")
        with pytest.raises(RuntimeError, match="error -200"):
            writer.put({"large": bytes(32 << 20)}, type="dict")
        with pytest.raises(ValueError, match="'tokens'.*not nullable"):
            writer.put({"tokens": [None]}, type="dict", field_schemas=schemas)
        with pytest.raises(ValueError, match="export_ref"):
            import_ref({"type": "mooncake_dataproto_ref"})
        with pytest.raises(ValueError, match="a row for each"):
            writer.put(data)
        assert writer.store.put("old", stored({"a": ([1], None), 2: (VALUES, None)})) == 0  # as earlier releases stored a dict
        assert repr(reader.get({"type": "serry_structured_ref", "version": 1, "key": "old"}, type="dict")) == repr({"a": [1], 2: VALUES})
        assert structured.decode(reader.store.get_buffer(export_ref(writer.put({"a": [1]}, type="dict"))["key"])) == {"a": ([1], None)}


def test_tensors_in_parts(tmp_path):
    with Pool(tmp_path) as pool:
        transfer = MooncakeBundleTransfer(pool.start_master().store(16 << 20))
        x, ragged = torch.arange(12, dtype=torch.bfloat16).reshape(4, 3), [torch.ones(n) for n in range(4)]
        ref = transfer.put({"batch": {"x": x}, "non_tensor_batch": {"ragged": ragged}})
        out = torch.zeros(2, 2, dtype=torch.bfloat16)
        got = transfer.get(ref, rows=[3, -3], batch_slices={"x": slice(1, None)}, destinations={"x": out})
        assert got["batch"]["x"] is out and out.equal(x[[3, 1], 1:]) and [len(row) for row in got["non_tensor_batch"]["ragged"]] == [3, 1]
        for wrong in out, torch.zeros(4, 3), x.T.contiguous().T, np.zeros((4, 3), "int16"), bytes(24):
            with pytest.raises(ValueError, match="destination of 'x'"):
                transfer.get(ref, destinations={"x": wrong})
        header, _, _, owner = _serialize_tensor(torch.arange(3))
        memory = np.frombuffer(header + owner.numpy().tobytes(), "uint8")
        assert transfer.get_object(transfer.put_object(tensor_object_buffer(memory.ctypes.data, len(memory)))).tolist() == [0, 1, 2]
        assert repr(transfer.get_object(transfer.put_object(VALUES))) == repr(VALUES)


@pytest.mark.parametrize("kind", ["serry", pytest.param("mooncake", marks=pytest.mark.long)])
def test_calls(tmp_path, kind):
    with Pool(tmp_path) as pool:
        pool.start_master() if kind == "serry" else pool.start_mooncake_master()
        script = pool.start(kind, str(pathlib.Path(__file__).with_name("structured_script.py")), pool.address)
        assert script.process.wait(engines.PATIENCE) == 0, script.log()[-3000:]
