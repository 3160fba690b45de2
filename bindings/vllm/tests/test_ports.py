"""The ports and the connectors of a group of prefillers or decoders. None of this needs vLLM."""

import os
import socket
import subprocess
import sys

import pytest
from serry_vllm import _command, _connector, _launcher, _ports
from serry_vllm._plan import Refused, WrongArguments
from serry_vllm._state import Files, Settings

BOOTSTRAP, SIDE_CHANNEL = "VLLM_MOONCAKE_BOOTSTRAP_PORT", "VLLM_NIXL_SIDE_CHANNEL_PORT"
PRODUCER = {"kv_connector": "MooncakeConnector", "kv_role": "kv_producer"}
STORE = {"kv_connector": "MooncakeStoreConnector", "kv_role": "kv_both"}


def multi(*connectors):
    return {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": {"connectors": list(connectors)}}


def test_which_connectors_listen():
    assert _connector.port_variables(PRODUCER) == _connector.port_variables(multi(STORE, PRODUCER)) == [BOOTSTRAP]
    assert _connector.port_variables(PRODUCER | {"kv_role": "kv_consumer"}) == _connector.port_variables(STORE) == []
    assert _connector.port_variables({"kv_connector": "NixlConnector", "kv_role": "kv_consumer"}) == [SIDE_CHANNEL]


def test_names_that_all_ranks_would_share():
    _connector.refuse_shared_names(PRODUCER | {"engine_id": None})
    _connector.refuse_shared_names(STORE | {"engine_id": "a"})
    for config in PRODUCER | {"engine_id": "a"}, multi(PRODUCER) | {"engine_id": "a"}, multi(STORE, PRODUCER | {"engine_id": "a"}):
        with pytest.raises(Refused, match="engine_id"):
            _connector.refuse_shared_names(config)
    with pytest.raises(Refused, match="bootstrap_server_address"):
        _connector.refuse_shared_names(PRODUCER | {"kv_connector_extra_config": {"bootstrap_server_address": "127.0.0.1:1"}})


def test_each_rank_has_its_ports_and_sockets(tmp_path, monkeypatch):
    monkeypatch.setenv("VLLM_RPC_BASE_PATH", str(tmp_path))
    for _ in range(2):  # as after a restart
        assert _connector.environment({BOOTSTRAP: 8998}, 2) == {BOOTSTRAP: "9000", "VLLM_RPC_BASE_PATH": str(tmp_path / "2")}
    assert (tmp_path / "2").is_dir()


def test_conflicts():
    with pytest.raises(WrongArguments, match="ports 8996 to 8998, and B ports 8998 to 9000"):
        _ports.refuse_conflicts({"A": 8996, "B": 8998}, 3, "127.0.0.1")
    for first in 0, 65534:
        with pytest.raises(WrongArguments, match="from 1 to 65533"):
            _ports.refuse_conflicts({"A": first}, 3, "127.0.0.1")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        command = [sys.executable, "-m", "serry_vllm", "serve", "m", "--ranks=2", "--port=0", f"--rank-port={port}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1 and f"but {port} cannot be used" in done.stderr


def test_a_replacement_reports_a_port_that_was_taken(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        settings = Settings(str(tmp_path), 1, 2, 2, 30, 30, [], rank_port=port - 1)
        env = os.environ | settings.environment() | {"RANK": "3", "LOCAL_RANK": "1"}
        rank = subprocess.Popen([sys.executable, "-m", "serry_vllm._rank"], env=env)
        assert rank.wait(60) == 1
    assert f"cannot listen on port {port}" in Files(tmp_path, rank.pid).read().error


@pytest.mark.parametrize("restarts", ["1", "2", "100"])
def test_every_replacement_starts_vllm(tmp_path, restarts):
    (command := tmp_path / "vllm/entrypoints/cli").mkdir(parents=True)
    (tmp_path / "vllm/__init__.py").touch()
    (command / "main.py").write_text("def main():\n    raise SystemExit(7)\n")
    settings = Settings(str(tmp_path), 1, 2, 2, 30, 30, ["0", "1"])
    env = os.environ | settings.environment() | {"RANK": "1", "LOCAL_RANK": "1", "SERRY_REJOIN": restarts}
    assert subprocess.run([sys.executable, "-m", "serry_vllm._rank"], env=env, cwd=tmp_path, timeout=60).returncode == 7


def test_where_the_ranks_listen(capsys):
    def host(flags):
        return _command.rank_host(_command.parse(["serve", "m", *flags.split()])[0])

    for flags in "", "--host 0.0.0.0", "--rank-port 8010", "--rank-port 8010 --host localhost", "--rank-port 8010 --host [::1]":
        assert host(flags) == "127.0.0.1"
    for flags in "--rank-port 8010 --host 0.0.0.0", "--rank-port 8010 --host node0", "--nnodes 2 --rdzv node0:1":
        assert host(flags) in ("::", "0.0.0.0")
    with pytest.raises(SystemExit, match="2"):
        host("--rank-port 7998")
    assert "ports 7998 to 8000, so --port 8000" in capsys.readouterr().err


def test_a_connector_without_fixed_ports_causes_a_warning(tmp_path):
    settings, said = Settings(str(tmp_path), 1, 2, 2, 30, 30, []), []
    launcher = _launcher.Launcher(settings, [], [], [], lambda _, text: said.append(text))
    launcher._describe_ports(settings, pairs=False)
    assert not said
    launcher._describe_ports(settings, pairs=True)
    assert "add --rank-port" in said[0]
