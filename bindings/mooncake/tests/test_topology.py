"""get_local_topology and transfer_engine_topology_dump."""

import json
import subprocess
import sys

import pytest
from mooncake.engine import TransferEngine


def dump(*flags):
    command = [sys.executable, "-m", "mooncake.transfer_engine_topology_dump", *flags]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def test_dump_can_be_used_as_topology_file(tmp_path, monkeypatch):
    done = dump()
    assert done.returncode == 0, done.stderr
    (tmp_path / "saved.json").write_text(done.stdout)
    monkeypatch.setenv("MC_CUSTOM_TOPO_JSON", str(tmp_path / "saved.json"))
    matrix = json.loads(TransferEngine().get_local_topology())
    assert "cpu:0" in matrix
    assert matrix == json.loads(done.stdout.removeprefix("Local topology: "))


def test_bad_topology_file(monkeypatch):
    monkeypatch.setenv("MC_CUSTOM_TOPO_JSON", '{"cpu0": []}')
    with pytest.raises(RuntimeError, match='"cpu0" is not a memory location'):
        TransferEngine().get_local_topology()
    assert dump().returncode == 0
    done = dump("--use-custom-topo")
    assert done.returncode == 1
    assert "cpu0" in done.stderr
