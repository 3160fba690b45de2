"""What the plugin decides without SGLang, and that its hooks for elastic groups and weights notice a changed SGLang."""

import json
import shutil

import pytest
import serry_sglang
import torch
from _serry_plugin import features, versions
from installs import installed
from serry_sglang._elastic.assignments import Assignments
from serry_sglang._loaded.record import Loaded
from serry_sglang._weights import options
from serry_sglang._weights.fit import Form, names_to_load, read_checkpoint


def test_only_unfinished_requests_of_lost_ranks_are_ended_and_only_once():
    assignments = Assignments()
    for rid, rank in ("finished", 1), ("running", 1), ("elsewhere", 0), ("retried", 1), ("retried", 2):
        assignments.add(rid, rank)
    assignments.keep(["running", "elsewhere", "retried", "not sent yet"])
    assert assignments.take_lost([True, True, True]) == {}
    assert assignments.take_lost([True, False, True]) == {"running": 1}
    assert assignments.take_lost([True, False, False]) == {"retried": 2}


NAME = "model.layers.1.mlp.weight"
CHECKPOINT = {NAME: Form("BF16", (4, 2)), "model.layers.2.draft": Form("BF16", (1,)), "model.rotary_emb.inv_freq": Form("F32", (1,))}


def test_a_trainer_may_have_other_floats_and_more_tensors_and_no_draft_layers():
    published = {"value_head.weight": Form.of(torch.int8, [1]), NAME: Form.of(torch.float32, [4, 2])}
    assert names_to_load(published, CHECKPOINT, layers=2) == [NAME]


@pytest.mark.parametrize(
    ("published", "checkpoint", "error"),
    [
        ({}, CHECKPOINT, "lack"),
        ({NAME: Form("BF16", (8, 2))}, CHECKPOINT, r"shape \[8, 2\]"),
        ({NAME: Form.of(torch.float8_e4m3fn, [4, 2])}, CHECKPOINT, "as F8_E4M3"),
        ({NAME: Form("BF16", (4, 2))}, {NAME: Form("F8_E4M3", (4, 2))}, "as BF16"),
        (CHECKPOINT, {}, "no safetensors"),
    ],
)
def test_tensors_that_do_not_fit_are_refused(published, checkpoint, error):
    with pytest.raises(ValueError, match=error):
        names_to_load(published, checkpoint, layers=2)


def test_a_checkpoint_is_read_from_its_headers(tmp_path):
    header = json.dumps({"__metadata__": {}, NAME: {"dtype": "U8", "shape": [3], "data_offsets": [0, 3]}}).encode()
    (tmp_path / "a.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + b"abc")
    (tmp_path / "b.bin").write_bytes(b"not read")
    assert read_checkpoint(tmp_path.iterdir()) == {NAME: Form.of(torch.uint8, [3])}


@pytest.mark.parametrize(
    "payload",
    [{}, {"version": 0}, {"version": True}, {"version": 1, "peers": "a:1"}, {"version": 1, "timeout": 0}, {"version": 1, "name": "switch"}],
)
def test_a_wrong_payload_is_refused(payload):
    with pytest.raises(ValueError):
        options.Update.parse(payload)


def test_each_rank_has_its_own_port(monkeypatch):
    for listen, third in ("[::1]:7100", "[::1]:7102"), ("127.0.0.1:0", "127.0.0.1:0"):
        monkeypatch.setenv(options.VARIABLE, json.dumps({"listen": listen}))
        assert options.receiver_arguments(2) == {"listen": third} and not options.has_peers()
    monkeypatch.setenv(options.VARIABLE, "127.0.0.1:7100")
    with pytest.raises(ValueError, match="JSON object"):
        options.has_peers()


def test_a_label_names_only_a_whole_update_and_only_one():
    def update(record, *labels, damaged=False):
        record.begin()
        for label in labels:
            record.relabel(label)
            assert not versions.name(record.version), "the weights are incomplete"
            record.overwrite()
        record.damaged = damaged
        record.end()
        return record.version

    assert update(Loaded(), "a") == update(record := Loaded(), "a", "a", "a") == "a"
    unnamed = {update(record, "a"), update(record), update(Loaded()), update(Loaded()), update(Loaded(), "a", damaged=True)}
    assert len(unnamed) == 5 and not any(map(versions.name, unnamed))
    record.relabel("b")
    assert record.version == "b"


@pytest.mark.long
@pytest.mark.parametrize(
    ("file", "name", "stay_off"),
    [
        ("managers/data_parallel_controller.py", "_abort_undispatchable", {"elastic_requests"}),
        ("managers/scheduler_components/weight_updater.py", "_plugin_state", {"weight_updates", "pair_updates"}),
        ("disaggregation/decode.py", "_submit_prefill_recompute", {"pair_streams"}),
    ],
)
def test_a_change_in_sglang_turns_off_only_its_feature(tmp_path, file, name, stay_off):
    (root,) = installed("sglang").glob("lib/*/site-packages/sglang/srt")
    listed = [feature for some in serry_sglang._features().values() for feature in some]
    for used in {hook.file for feature in listed for hook in feature.hooks}:
        (tmp_path / used).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(root / used, tmp_path / used)
    (tmp_path / file).write_text((root / file).read_text().replace(name, "renamed"))
    assert features.unfit(tmp_path, listed).keys() == stay_off
