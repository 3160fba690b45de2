"""structured_script.py MASTER: calls of mooncake.structured_object_store that must give the same results in serry and in Mooncake."""

import json
import sys

import numpy as np
from mooncake import structured_object_store as m
from mooncake.store import MooncakeDistributedStore


def same(got, want):
    def plain(value):
        if isinstance(value, dict):
            return {name: plain(item) for name, item in value.items()}
        return (value.dtype.str, value.shape, value.tolist()) if isinstance(value, np.ndarray) else value

    assert plain(got) == plain(want), (got, want)


def raises(error, call, *args, **keywords):
    try:
        call(*args, **keywords)
    except error:
        return
    raise AssertionError(f"no {error}")


def bundles():
    ref = transfer.put_structured_object(m.StructuredObjectPayload({"step": 1}, {"a": a, "b": b"bytes"}))
    spec = transfer.read_spec(ref)
    result = transfer.materialize(spec)
    same(result.objects | {"b": bytes(result.objects["b"])}, {"a": a, "b": b"bytes"})
    specs = {"a": {"encoding": "ndarray", "dtype": "<i8", "shape": [4, 3]}, "b": {"encoding": "bytes"}}
    same(result.metadata, {"step": 1, "layout": "structured", m.STRUCTURED_FIELD_SPECS_KEY: specs})
    out = np.zeros((2, 3), "int64")
    part = spec.select_members(["a"]).slice_member("a", 0, 1, 9, 2)
    assert transfer.materialize_into(part, {"a": out}).objects["a"] is out
    same(out, a[1::2])
    raises(ValueError, transfer.materialize_into, spec, {"a": out})
    raises(ValueError, transfer.materialize, spec.slice_member("a", 1, 0, 2))
    raises(KeyError, transfer.materialize, spec.select_members(["z"]))
    same(transfer.get_object(transfer.put_object(a)), a)
    raw = transfer.materialize(transfer.read_spec(transfer.put_bundle(b'{"x": 1}', {"b": memoryview(b"xy")})))
    same((raw.metadata, bytes(raw.objects["b"])), ({"x": 1}, b"xy"))
    transfer.remove_bundle(ref)
    raises(Exception, transfer.materialize, spec)


def ranges():
    out = np.zeros(12, "int64")
    assert store.register_buffer(out.ctypes.data, out.nbytes) == 0
    to = m.raw_destination(out.ctypes.data, out.nbytes, out, pre_registered=True)
    first, second, other = (transfer.read_spec(transfer.put_object({"a": x})) for x in (a, -a, a[:3]))
    wanted = [m.StructuredMemberRange("a", 80, 16, 0, 8), m.StructuredMemberRange("a", 8, 8, 24, 8)]
    transfer.materialize_ranges_into(first, wanted, {"a": to})
    same(out[:5].tolist(), [10, 11, 0, 1, 0])
    prepared = transfer.prepare_member_ranges(first, wanted, to)
    transfer.materialize_prepared_ranges_into(second, prepared, to)
    same(out[:5].tolist(), [-10, -11, 0, -1, 0])
    raises(m.PreparedRangeLayoutChanged, transfer.materialize_prepared_ranges_into, other, prepared, to)
    for wrong in (96, 8, 0), (0, 8, 96), (4, 8, 0, 8), (0, 8, 8):
        raises(ValueError, transfer.materialize_ranges_into, first, [*wanted, m.StructuredMemberRange("a", *wrong)], {"a": to})
    same(transfer.materialize_into(first, {"a": to}).objects["a"], a)
    same(out, a.ravel())
    assert m.plan_matrix_read((4, 3), 8, range(0, 4, 2), slice(1, 3), 9) == m.MatrixReadPlan((2, 2), 32, ((8, 0, 16), (56, 16, 16)))


def batches():
    texts = np.array(["a", "b", None, "d"], object)
    data = {"batch": {"a": a}, "non_tensor_batch": {"texts": texts}, "meta_info": {"step": 1}}
    ref = json.loads(json.dumps(m.export_dataproto_ref(transfer.put_dataproto(data, stage="rollout"))))
    assert m.is_dataproto_ref_handle(ref) and m.import_dataproto_ref(ref).batch_size == 4
    same(transfer.get_dataproto(ref), data)
    got = transfer.get(ref, rows=slice(1, 3), batch_slices={"a": slice(0, 2)}, meta_info_keys=[])
    same(got, {"batch": {"a": a[1:3, :2]}, "non_tensor_batch": {"texts": texts[1:3]}, "meta_info": {}})
    same(transfer.get(ref, rows=[3, 0, -1], batch_fields=["a"])["batch"], {"a": a[[3, 0, 3]]})
    raises(IndexError, transfer.get, ref, rows=[4])
    for stage in "rollout", "reward":
        longer = transfer.append_dataproto_fields(ref, {"batch": {"r": a * 2}, "meta_info": {"n": 2}}, stage=stage)
        assert longer.field_index["r"].stage == stage
        same(transfer.get(m.export_ref(longer), type="dict", fields=["a", "r"]), {"a": a, "r": a * 2, "step": 1, "n": 2})
        same(transfer.dataproto_manifest_view(longer)["batch_fields"]["r"]["spec"]["shape"], [4, 3])
        transfer.cleanup_dataproto_append(ref, longer)
        raises(Exception, transfer.get, longer)
        same(transfer.get(ref), data)
    raises(ValueError, transfer.append_dataproto_fields, ref, {"a": a}, stage="again")
    raises(ValueError, transfer.append_dataproto_fields, ref, {"short": a[:2]}, stage="again")
    replaced = transfer.append_dataproto_fields(ref, {"a": -a}, stage="again", overwrite=True)
    same(transfer.get(replaced)["batch"], {"a": -a})
    transfer.cleanup_dataproto(replaced)
    raises(Exception, transfer.get, ref)
    flat = transfer.put({"a": a, "ids": [1, 2, 3, 4], "step": 5, "pair": [1, 2]}, type="dict")
    same(transfer.get(flat, type="dict", fields=["ids"], rows=slice(1, 2)), {"ids": [2], "step": 5, "pair": [1, 2]})
    same(transfer.get(flat)["non_tensor_batch"], {"ids": np.array([1, 2, 3, 4], object)})


def columns():
    leaves, nodes = [], []
    m.infer_structure("x", [{"a.b": 1, "c": [{"d": 2}]}, {"c": []}, None], leaves, nodes)
    assert [(leaf.path, leaf.values) for leaf in leaves] == [("x.a\\.b", [1, m.MISSING, None]), ("x.c[0].d", [2, None, None])]
    assert [(node.path, node.children, node.lengths, node.row_mask) for node in nodes] == [
        ("x", ["a.b", "c"], None, [True, True, False]), ("x.c", [0], [1, 0, 0], [True, True, False]),
        ("x.c[0]", ["d"], None, [True, False, False])]  # fmt: skip


store = MooncakeDistributedStore()
assert store.setup("127.0.0.1", "P2PHANDSHAKE", 64 << 20, 16 << 20, "tcp", "", sys.argv[1]) == 0
transfer, a = m.MooncakeBundleTransfer(store), np.arange(12).reshape(4, 3)
for check in bundles, ranges, batches, columns:
    check()
store.close()
