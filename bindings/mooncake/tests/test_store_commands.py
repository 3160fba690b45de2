"""mooncake_client, the REST service, and their configuration."""

import codecs
import ctypes
import json
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import engines
import pytest
from mooncake.mooncake_config import MooncakeConfig, parse_size
from mooncake.store import ReplicateConfig
from pools import Pool, ready, request

SETTINGS = {"local_hostname": "127.0.0.1", "metadata_server": "P2PHANDSHAKE", "master_server_address": "127.0.0.1:1"}
SUCCESS = 200, {"status": "success"}


@pytest.fixture
def pool(tmp_path):
    with Pool(tmp_path) as p:
        yield p


def run(module, *args):
    return subprocess.run([sys.executable, "-m", f"mooncake.{module}", *args], capture_output=True, text=True, timeout=engines.PATIENCE)


def test_sizes():
    sizes = {4096: 4096, "4096": 4096, "4GB": 4 << 30, " 16 mib ": 16 << 20, "1.5g": 3 << 29, "5b": 5, "1e3": 1000, 2e9: 2 * 10**9}
    assert {value: parse_size(value) for value in sizes} == sizes
    for value in "", "50%", -1, "4 GBs", "1,5G", True, None, "9" * 5000, "1e99", "٤GB":
        with pytest.raises(ValueError, match="size"):
            parse_size(value)


@pytest.mark.parametrize(("mark", "encoding"), [(b"", "utf-8"), (codecs.BOM_UTF8, "utf-8"), (codecs.BOM_UTF16_LE, "utf-16-le")])
def test_files_as_people_save_them(tmp_path, monkeypatch, mark, encoding):
    values = SETTINGS | {"global_segment_size": "4GB", "local_buffer_size": 1024, "enable_ssd_offload": "true", "mode": "embedded"}
    (path := tmp_path / "é config.json").write_bytes(mark + json.dumps(values, indent=1).replace("\n", "\r\n").encode(encoding))
    monkeypatch.setenv("MOONCAKE_CONFIG_PATH", str(path))
    assert MooncakeConfig.load_from_env() == MooncakeConfig("127.0.0.1", "P2PHANDSHAKE", 4 << 30, 1024, "tcp", "", "127.0.0.1:1", True)


@pytest.mark.parametrize(
    ("text", "reason"),
    [("", "line 1"), ("[]", "object"), ("{}", "lacks"), ("[" * 100_000, "deeply"), ('{"local_buffer_size": "50%"}', "local_buffer")],
    ids=range(5),
)
def test_bad_files(tmp_path, text, reason):
    (path := tmp_path / "bad.json").write_text(text)
    with pytest.raises(ValueError, match=f"bad.json.*{reason}"):
        MooncakeConfig.from_file(str(path))


def test_environment(monkeypatch):
    with pytest.raises(ValueError, match="MOONCAKE_MASTER"):
        MooncakeConfig.load_from_env()
    monkeypatch.setenv("MOONCAKE_MASTER", "master:1")
    monkeypatch.setenv("MOONCAKE_LOCAL_BUFFER_SIZE", "1kb")
    assert MooncakeConfig.load_from_env() == MooncakeConfig("localhost", "P2PHANDSHAKE", 3355443200, 1024, "tcp", "", "master:1")


def test_client_command(pool):
    port = engines.free_port()
    flags = f"-host=127.0.0.1:4711 --metadata_server=P2PHANDSHAKE --threads 4 --device_names= --enable_http_server=true --http_port={port}"
    owner = pool.start_master().owner(*flags.split(), "--global_segment_size", "32 MB", "--noenable_offload")
    store = pool.store()
    assert owner.name == "127.0.0.1:4711" and request(port, "GET", "/health")[0] == 200
    assert store.put("a", bytes(20 << 20)) == 0 and store.put("b", bytes(40 << 20)) == -200
    taken = run("cli_client", "--host=127.0.0.1", f"--master_server_address={pool.address}", "--global_segment_size=0", f"--port={port}")
    assert taken.returncode == 1 and "choose another --port" in taken.stderr
    owner.process.send_signal(signal.SIGTERM)
    assert owner.process.wait(engines.PATIENCE) == 0
    engines.until(lambda: store.is_exist("a") == 0)


def test_client_command_hands_over_its_objects_and_keeps_its_name(pool):
    flag = f"--port={engines.free_port()}"
    owner, store = pool.start_master().owner(flag), pool.store()
    assert store.put("a", b"value") == 0
    pool.owner()
    owner.process.send_signal(signal.SIGTERM)
    assert owner.process.wait(engines.PATIENCE) == 0
    assert store.get("a") == b"value" and pool.owner(flag).name == owner.name


def test_client_command_fails_if_it_loses_a_hard_pin(pool):
    owner, store, pinned = pool.start_master().owner(), pool.store(), ReplicateConfig()
    pinned.with_hard_pin = True
    assert store.put("a", b"value", pinned) == 0
    owner.process.send_signal(signal.SIGTERM)
    assert owner.process.wait(engines.PATIENCE) == 1
    assert "hard pins were lost: 1 in the memory of" in owner.log()


def test_ctrl_c_ends_the_wait_for_a_master(pool):
    setup = f"setup('127.0.0.1', 'P2PHANDSHAKE', 0, 0, 'tcp', '', '{pool.address}')"
    program = f"import signal, mooncake.store as s; signal.signal(2, signal.default_int_handler); s.MooncakeDistributedStore().{setup}"
    waiting = pool.start("serry", "-c", program, MC_RPC_TIMEOUT_MS="3600000")
    engines.until(lambda: "waiting for the store's master" in waiting.log())
    waiting.process.send_signal(signal.SIGINT)
    assert waiting.process.wait(engines.PATIENCE) != 0 and "KeyboardInterrupt" in waiting.log()


def test_misspelled_keys_are_named(caplog):
    MooncakeConfig.from_dict(SETTINGS | {"tenant": "a", "global_segmnt_size": 1, "mode": "embedded", "transfer_timeout": 1})
    assert [record.args[1:] for record in caplog.records] == [("tenant", "tenant_id"), ("global_segmnt_size", "global_segment_size")]


def test_failure_after_a_miss_is_logged(pool, capfd):
    store = pool.start_master().store(1 << 20)
    at = ctypes.create_string_buffer(8)
    assert store.put("k", b"value") == 0 and store.batch_get_into(["none", "k"], [ctypes.addressof(at)] * 2, [3, 3]) == [-704, -600]
    assert "buffers are smaller" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("module", "args", "reason"),
    [
        ("cli_client", ["--global_segment_size=50%"], "not a size"),
        ("cli_client", ["--global_segment=1"], "unrecognized"),
        ("mooncake_store_service", ["--config", "missing.json"], "missing.json"),
        ("mooncake_store_service", ["-D", "protocol"], "KEY=VALUE"),
    ],
)
def test_wrong_command_lines(module, args, reason):
    done = run(module, *args)
    assert done.returncode == 2 and reason in done.stderr and "Traceback" not in done.stderr


def start_rest(pool, *flags, **env):
    (path := pool.folder / "config.json").write_text(json.dumps(SETTINGS | {"global_segment_size": "16MB"}))
    flags = ["--config", str(path), "-D", f"master_server_address={pool.address}", "--port=0", "--json", *flags]
    return pool.start("serry", "-m", "mooncake.mooncake_store_service", *flags, **env)


def caller(service):
    port = int(ready(service)["url"].rpartition(":")[2])
    return lambda method, path, body=None, **headers: request(port, method, f"/api/{path}", body, **headers)


def test_rest_objects(pool):
    service = start_rest(pool)  # before its master
    pool.start_master("--default_kv_lease_ttl=10m")
    call = caller(service)
    assert [call("PUT", "put", {"key": key, "value": "<b>é"}) for key in ("a/é b", "c", "d")] == [SUCCESS] * 3
    assert call("GET", "get/a%2F%C3%A9%20b") == (200, "<b>é".encode()) and pool.store().get("a/é b") == "<b>é".encode()
    assert call("GET", "exist/a/%C3%A9%20b") == (200, {"exists": True}) and call("GET", "exist/no") == (200, {"exists": False})
    assert call("GET", "get/no") == (404, {"error": "Key not found"})
    assert call("DELETE", "remove/c") == SUCCESS and call("DELETE", "remove/c")[0] == 500
    assert call("DELETE", "remove_all") == (200, {"status": "success removed 1 keys"})
    for body in b"{", b"[]", b"\xff", b"[" * 100_000, {"key": "k"}, {"key": "k", "value": 3}, {"key": "\ud800", "value": "v"}:
        assert call("PUT", "put", body)[0] == 400
    assert call("PUT", "put", b"", **{"Content-Length": str(1 << 40)})[0] == 413
    assert call("POST", "reconfigure", {"mode": "decode", "path": f"/dev/shm/../../{pool.folder}/config.json", "size": 1})[0] == 403
    assert (call("GET", "put")[0], call("GET", "other")[0]) == (405, 404)
    assert call("POST", "mount", {"size": 1}, Origin="null")[0] == call("GET", "get/a", Host="other.test")[0] == 403
    service.process.send_signal(signal.SIGTERM)
    assert service.process.wait(engines.PATIENCE) == 0


def test_the_rest_service_moves_its_objects_when_it_stops(pool):
    service = start_rest(pool.start_master())
    assert caller(service)("PUT", "put", {"key": "key", "value": "value"}) == SUCCESS
    pool.owner()
    service.process.send_signal(signal.SIGTERM)
    assert service.process.wait(engines.PATIENCE) == 0
    assert pool.store().get("key") == b"value"


def test_rest_mounts(pool):
    call = caller(start_rest(pool.start_master(), "-D", "global_segment_size=0", SERRY_ADMIN_TOKEN="secret"))
    store, shared = pool.store(), Path("/dev/shm", f"serry-test-{uuid.uuid4()}")
    shared.write_bytes(bytes(4 << 20))
    pool.callback(shared.unlink)

    def post(path, /, **body):
        return call("POST", path, body, Authorization="Bearer secret")

    assert call("POST", "mount", {"size": 1})[0] == call("POST", "mount", {"size": 1}, Authorization="Bearer é")[0] == 401
    for mount, unmount, body in ("mount", "unmount", {"size": 1}), ("mount_shm", "unmount_shm", {"name": shared.name, "size": 4 << 20}):
        assert store.put("a", b"value") == -200
        segments = post(mount, **body)[1]["segment_ids"]
        assert store.put("a", b"value") == 0
        assert post(unmount, segment_ids=segments[0]) == SUCCESS and post(unmount, segment_ids=segments)[0] == 500
        engines.until(lambda: store.is_exist("a") == 0)
    for _ in range(2):
        assert post("reconfigure", mode="decode", path=str(shared), size=4 << 20)[1]["mode"] == "decode"
    assert store.put("b", b"in the file") == 0 and b"in the file" in shared.read_bytes()
    assert post("reconfigure", mode="prefill") == (200, {"status": "success", "mode": "prefill"})
    engines.until(lambda: store.is_exist("b") == 0)
    assert post("unmount_local_disk") == SUCCESS
    refused = post("mount", size=0), post("unmount"), post("mount_shm", name="../x", size=1), post("reconfigure", mode="decode")
    assert [status for status, _ in refused] == [400] * 4


def test_rest_without_a_master(pool):
    service = start_rest(pool, "--max-wait-time=0")
    assert service.process.wait(engines.PATIENCE) == 1 and pool.address in service.log()
