"""The command mooncake_master."""

import json
import os
import pathlib
import re
import subprocess
import sys
import urllib.request

import pytest
from mooncake import cli_client
from mooncake._gflags import FlagError
from mooncake.cli import arguments

LISTENERS = ["master", "--listen=0.0.0.0:50051", "--http=0.0.0.0:9003"]


@pytest.mark.parametrize("line, want", [
    ("", []),
    ("-enable_offload --enable_cxl --root_fs_dir= --logtostderr=1 --ha_leader_lease_ttl_sec 5 --noenable_oplog_snapshot", []),
    ("--client_active_ttl_sec=4 --client_ttl=3", ["--client-ttl=4s"]),
    ("--default_kv_lease_ttl=500 -default_kv_soft_pin_ttl 2h --client_ttl=3",
     ["--lease-time=500ms", "--soft-pin-time=2h", "--client-ttl=3s"]),
    ("--default_kv_lease_ttl=0", ["--lease-time=1ns"]),
    ("--eviction_high_watermark_ratio=.8 --eviction-ratio=0.1", ["--high-watermark=0.8", "--eviction-ratio=0.1"]),
    ("--eviction_high_watermark_ratio=1.0 --eviction_ratio=0.0", ["--high-watermark=1.0", "--no-eviction"]),
    ("--noallow_evict_soft_pinned_objects --offload_on_evict true", ["--keep-soft-pinned", "--offload-on-evict"]),
    ("--promotion_on_hit=false", ["--promote-after=0"]),
    ("--promotion_on_hit --promotion_admission_threshold=3 --allocation_strategy=local_first", ["--promote-after=3", "--prefer-local"]),
    ("--allocation_strategy=random", ["--random-placement"]),
    ("--enable_http_metadata_server --http_metadata_server_host=::1", ["--metadata=[::1]:8080"]),
    ("--enable_ha --etcd_endpoints=http://a:1;b:2", ["--etcd=etcd://a:1,b:2", "--cluster=mooncake_cluster"]),
    ("--json -- --dir x", ["--dir", "x", "--json"]),
])
def test_flags(line, want, capsys):
    assert arguments(line.split()) == LISTENERS + want
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("line, want", [
    ("--rpc_prot=1", "did you mean rpc_port?"),
    ("--port", "needs a value"),
    ("--port=70000", "from 0 to 65535"),
    ("start", "unexpected argument"),
    ("--enable_ha=perhaps", "want true or false"),
    ("--enable_ha", "needs the members of an etcd"),
    ("--enable_ha --ha_backend_type=redis", "the only backend"),
    ("--eviction_ratio=5", "a share from 0 to 1"),
    ("--default_kv_lease_ttl=soon", "a duration such as"),
    ("--config_path=/nowhere.yaml", "cannot read /nowhere.yaml"),
    ("--config_path=/dev/zero", "more than 1 MiB"),
    ("--flagfile=/dev/zero", "more than 1 MiB"),
    ("--flagfile /nowhere", "cannot read the --flagfile /nowhere"),
    ("--fromenv=port", "needs the variable FLAGS_port"),
])
def test_wrong_flags(line, want):
    with pytest.raises(FlagError, match=re.escape(want)):
        arguments(line.split())


def test_what_is_not_honoured_gets_a_warning(capsys):
    flags = "root_fs_dir=/mnt/x", "max_threads=4", "enable_offload=false", "client_suspicion_ttl_sec=20", "allocation_strategy=cxl"
    assert arguments([f"--{flag}" for flag in flags * 2]) == LISTENERS
    assert re.findall(r"ignoring (\w+)", capsys.readouterr().err) == [flag.partition("=")[0] for flag in flags]
    cli_client._parse("--threads 4 --metadata_server=P2PHANDSHAKE -logtostderr --nostart_offload_rpc_server -v 1".split())
    assert re.findall(r"ignoring (\w+)", capsys.readouterr().err) == ["start_offload_rpc_server", "threads", "v"]


def test_kv_events(capsys):
    on = ["--enable_kv_events", "--kv_events_bind_endpoint=tcp://*:5557"]
    more = ["--kv_events_backend_id=pool-a", "--kv_events_block_size=016", "--kv_events_emit_legacy_compat=false"]
    want = ["--kv-events=tcp://*:5557", "--kv-events-backend-id=pool-a", "--kv-events-block-size=16", "--kv-events-no-legacy"]
    assert arguments(on + more) == LISTENERS + want
    assert capsys.readouterr().err == ""
    assert arguments([*on, "--kv_events_queue_capacity=10"])[-1] == "--kv-events-queue=4096"
    assert "using 4096" in capsys.readouterr().err
    for off in on[:1], on[1:], [*on, "--kv_events_emit_object_key=false"]:
        assert arguments(off) == LISTENERS
        assert capsys.readouterr().err.count("ignoring") == 1
    with pytest.raises(FlagError, match="a TCP endpoint"):
        arguments(["--enable_kv_events", "--kv_events_bind_endpoint=ipc:///tmp/events"])


def test_ignored_variables_get_one_warning():
    ignored = ["MC_SLICE_SIZE", "MOONCAKE_OFFLOAD_TOTAL_KEYS_LIMIT", "MOONCAKE_S3_SECRET_ACCESS_KEY"]
    quiet = {"MC_GID_INDEX": "3", "MC_SID": "1", "MC_RETRY_CNT": "", "MOONCAKE_STORE_CHECKSUM": "1", "MOONCAKE_MASTER_SERVICE_HOST": "x"}
    code = "import os, mooncake.engine as e; os.environ['MC_MAX_WR'] = '1'\n"
    code += "e.TransferEngine().initialize('127.0.0.1', 'P2PHANDSHAKE', 'tcp', '')"
    env = os.environ | dict.fromkeys(ignored, "hidden") | quiet
    log = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True, timeout=60).stderr
    assert re.findall(r"ignoring the variable (\w+)", log) == [*ignored, "MC_MAX_WR"] and "hidden" not in log


def test_flags_from_a_file_and_the_environment(tmp_path, monkeypatch, capsys):
    file = tmp_path / "flags"
    file.write_text("\ufeff# pool\r\n --client_ttl=3\r\n\r\n--colour=red\r\n--tryfromenv=offload_on_evict,port\r\n")
    monkeypatch.setenv("FLAGS_offload_on_evict", "true")
    assert arguments(["--flagfile", str(file), "--undefok=colour,client_ttl"]) == [*LISTENERS, "--client-ttl=3s", "--offload-on-evict"]
    assert re.findall(r"ignoring (.*)", capsys.readouterr().err) == ["the unknown flag --colour"]
    file.write_text(f"--flagfile={file}")
    with pytest.raises(FlagError, match="includes itself"):
        arguments([f"--flagfile={file}"])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("name, text", [
    ("m.yaml", "# pool\r\nrpc_port: 7\r\nmetrics_port: '8'\r\nclient_live_ttl_sec: 5\r\noffload_on_evict: yes\r\n"
               "dynamic_replication_mode: off\r\nroot_fs_dir:\r\ncolour: red\r\n"),
    ("m.json", '{\r\n\t"rpc_port": "7", "metrics_port": 8.0, "client_ttl": 5, "offload_on_evict": true, "root_fs_dir": null, "colour": 1}'),
])
def test_configuration_file(tmp_path, capsys, encoding, name, text):
    (tmp_path / name).write_bytes(text.encode(encoding))
    assert arguments([f"--config_path={tmp_path / name}", "--metrics_port=9"]) == [
        "master", "--listen=0.0.0.0:7", "--http=0.0.0.0:9", "--client-ttl=5s", "--offload-on-evict"]
    assert re.findall(r"ignoring (.*)", capsys.readouterr().err) == ["the unknown setting 'colour'"]


@pytest.mark.parametrize("name, text, want", [
    ("m.json", "{,}", "not valid JSON"), ("m.yaml", "a: [", "not valid YAML"), ("m.yaml", "- a", "want settings"),
    ("m.yaml", "port: [1]", "single value"), ("m.yaml", "", "want settings"),
])
def test_wrong_configuration_file(tmp_path, name, text, want):
    (tmp_path / name).write_text(text)
    with pytest.raises(FlagError, match=f"{name}: .*{want}"):
        arguments([f"--config_path={tmp_path / name}"])


def test_master_runs_with_quotas(tmp_path):
    (tmp_path / "quotas.yaml").write_text("version: 1\ntenants:\n  - {name: 007, quota: 2 GB}\n  - {name: b, quota: 4096}\n")
    command = [sys.executable, "-m", "mooncake.cli", "--rpc_address=127.0.0.1", "--port=0", "--metrics_host=127.0.0.1", "--metrics_port=0",
               "--enable_multi_tenants", f"--tenant_quota_connector_uri={tmp_path / 'quotas.yaml'}", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"XDG_STATE_HOME": str(tmp_path)}) as master:
        try:
            url = json.loads(master.stdout.readline())["http"]
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            quotas = json.load(opener.open(url + "api/v1/tenant_quotas", timeout=60))["data"]
            names = [pathlib.Path(f"/proc/{master.pid}/{file}").read_text() for file in ("cmdline", "comm")]
            assert names[0].startswith("mooncake_master\0") and names[1] == "mooncake_master\n"
        finally:
            master.terminate()
    assert master.returncode == 0
    assert {q["tenant_id"]: q["requested_quota_bytes"] for q in quotas if q["has_explicit_policy"]} == {"007": 2 << 30, "b": 4096}
