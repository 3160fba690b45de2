"""Unmodified vLLM, SGLang and LMCache on mooncake.store."""

import contextlib
import json
import os
import pathlib
import socket
import struct
import subprocess
import threading
import urllib.request

import engines
import pytest
from engines import until
from installs import installed, missing
from mooncake._library import serry_file
from pools import Pool
from test_vllm import EXAMPLE, PROMPTS, TOKENS, TOLERANCE, Server, client, difference, environment, make_model

pytestmark = pytest.mark.long

BLOCK = 32


def consumers(folder):
    """Returns the Python and the variables with which SGLang and LMCache run."""
    python, packages = installed("vllm") / "bin/python", engines.ROOT / "build/kv-consumers"
    if not (packages / ".installed").exists():
        missing(f"{packages} is missing: run scripts/kv-consumers.sh")
    return python, environment(packages) | {"LMCACHE_TRACK_USAGE": "false", "PYTHONHASHSEED": "0", "HOME": str(folder)}


@pytest.mark.parametrize("name", ["sglang", "lmcache"])
def test_storage_classes(tmp_path, name):
    python, env = consumers(tmp_path)
    with Pool(tmp_path) as pool:
        owner = pool.start_master().owner()
        command = [python, pathlib.Path(__file__).parent / f"consumers/with_{name}.py", pool.address, owner.address]
        done = subprocess.run(command, env=env, cwd=tmp_path, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0 and done.stdout.endswith("passed\n"), done.stderr[-5000:]
    assert "mooncake.store:" not in done.stderr, done.stderr[-5000:]


def test_lmcache_servers_share_chunks(tmp_path):
    python, env = consumers(tmp_path)

    def start(name):
        log = tmp_path / f"{name}.log"
        command = [python, pathlib.Path(__file__).parent / "consumers/with_lmcache_server.py", pool.address]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": pool.enter_context(log.open("w"))}
        process = pool.enter_context(subprocess.Popen(command, env=env, cwd=tmp_path, text=True, **pipes))
        pool.callback(process.kill)
        limit = threading.Timer(900, process.kill)
        limit.start()
        pool.callback(limit.cancel)

        def ask(line):
            print(line, file=process.stdin, flush=True)
            answer = next((line for line in process.stdout if line.startswith("result ")), None)
            assert answer, log.read_text()[-5000:]
            return int(answer.split()[1])

        return ask

    def counted(name):
        return inspector._client.control("status")[1]["counters"][name]

    def holds(objects):
        code, status = inspector._client.control("status")
        return not code and (status["objects"], status["under_replicated"]) == (objects, 0)

    with Pool(tmp_path) as pool:
        owners, inspector = [pool.start_master().owner(), pool.owner()], pool.store()
        first, second = start("first"), start("second")
        assert (second("read a"), first("write a")) == (0, 8)
        until(lambda: holds(8))
        assert (second("read a"), second("read b")) == (8, 0)
        assert (counted("memory_hits"), counted("usable_hits")) == (8, 8)
        first("touch a")
        until(lambda: counted("usable_hits") == 16)
        assert (second("read a 256"), second("read a 64")) == (0, 0), "a chunk of another layout was used"
        pool.master.kill()
        pool.start_master()
        until(lambda: holds(8))
        assert second("read a") == 8
        owners[0].kill()
        assert second("read a") == 8
        assert (first("delete a"), second("read a")) == (3, 5)
        for _ in range(3):
            pool.owner()
        assert sum(first(f"chat c{n}") == 2 for n in range(6)) >= 4, "a chat has more owners than replicas"


class Instance(Server):
    connector, forked = "MooncakeStoreConnector", False

    def hits(self):
        """Returns how many tokens have come from the store."""
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{self.url}/metrics", timeout=60) as answer:
            lines = answer.read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith("vllm:external_prefix_cache_hits_total"))


class Cluster(Pool):
    """A writer and a reader, which contribute no memory, and two owners with a replica of every block each."""

    def start_all(self):
        settings = {"metadata_server": "P2PHANDSHAKE", "master_server_address": self.address, "protocol": "tcp", "device_name": ""}
        settings |= {"mode": "standalone-store", "global_segment_size": 0, "local_buffer_size": "64MB"}
        (self.folder / "mooncake.json").write_text(json.dumps(settings))
        self.env = environment(EXAMPLE / "cpu") | {
            "MOONCAKE_CONFIG_PATH": str(self.folder / "mooncake.json"),
            "SERRY_STORE_REPLICAS": "2",
            "PYTHONHASHSEED": "0",  # the hashes of blocks are the keys
        }
        make_model(self.folder)
        self.owners = [self.start_master().owner(), self.owner()]
        self.inspector, self.unused = self.store(), list(PROMPTS)
        self.writer, self.reader = (Instance(self, role).start() for role in ("kv_both", "kv_consumer"))
        self.writer.wait()
        self.reader.wait()

    def pool(self):
        """Returns the master's description of the pool, which is empty while it is away."""
        code, status = self.inspector._client.control("status")
        return {} if code else status

    def write(self, count=4):
        """Returns new prompts with the answers that the writer has computed for them, once their blocks are stored."""
        prompts, objects, hits = [self.unused.pop() for _ in range(count)], self.pool()["objects"], self.writer.hits()
        cases = [(prompt, client["complete"](self.writer.url, prompt, TOKENS)) for prompt in prompts]
        until(lambda: self.pool()["objects"] >= objects + sum(len(prompt) // BLOCK for prompt in prompts))
        assert self.writer.hits() == hits
        return cases

    def read(self, cases):
        """Returns how far the reader's answers are from the writer's, after checking that it has loaded their blocks."""
        hits = self.reader.hits()
        worst = max(difference(client["complete"](self.reader.url, prompt, TOKENS), want) for prompt, want in cases)
        until(lambda: self.reader.hits() - hits >= sum((len(prompt) - 1) // BLOCK * BLOCK for prompt, _ in cases))
        assert "mooncake.store:" not in self.reader.log.read_text(), "a load has failed, and vLLM may have computed the block"
        print(f"{self.reader.hits() - hits:.0f} tokens from the store; log-probabilities differ by at most {worst:g}")
        return worst


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("vllm")) as c:
        c.start_all()
        yield c


def test_vllm_instances_share_a_prefix(cluster):
    assert cluster.read(cluster.write()) < TOLERANCE


def test_vllm_computes_with_the_stored_bytes(cluster):
    assert cluster.inspector.remove_all(force=True) >= 0
    cases = cluster.write(1)
    listing = subprocess.check_output([serry_file("serry"), "store", "ls", "--master", cluster.address, "--json"], timeout=60)
    for line in listing.splitlines():
        key = json.loads(line)["key"]
        assert cluster.inspector.upsert(key, bytes(cluster.inspector.get_size(key))) == 0
    assert cluster.read(cases) > TOLERANCE
    assert cluster.inspector.remove_all(force=True) > 0


def test_vllm_hits_after_a_master_restart(cluster):
    cases, objects = cluster.write(), cluster.pool()["objects"]
    cluster.master.kill()
    cluster.start_master()
    until(lambda: cluster.pool().get("objects") == objects)
    assert cluster.read(cases) < TOLERANCE
    assert cluster.read(cluster.write()) < TOLERANCE


def test_vllm_hits_after_an_owner_dies(cluster):
    cases = cluster.write()
    assert cluster.pool()["under_replicated"] == 0
    cluster.owners[0].kill()
    assert cluster.read(cases) < TOLERANCE
    assert cluster.read(cluster.write()) < TOLERANCE


@contextlib.contextmanager
def capture(ports):
    """Yields the TCP packets of some ports of the loopback interface."""
    packets, done = bytearray(), threading.Event()

    def read():
        while not done.is_set():
            with contextlib.suppress(TimeoutError):
                packet = tap.recv(1 << 17)
                start = 4 * (packet[0] & 15)
                if packet[9] == socket.IPPROTO_TCP and ports & set(struct.unpack_from("!HH", packet, start)):
                    packets.extend(packet)

    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as tap:
        tap.setsockopt(socket.SOL_SOCKET, 33, 256 << 20)  # SO_RCVBUFFORCE, so that no packet is dropped
        tap.bind(("lo", 0x0800))
        tap.settimeout(0.1)
        reader = threading.Thread(target=read)
        reader.start()
        try:
            yield packets
        finally:
            done.set()
            reader.join()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("encrypt", ["on", "off"])
def test_vllm_s_blocks_on_the_wire(tmp_path, monkeypatch, encrypt):
    (tmp_path / "secret").write_text(os.urandom(32).hex() + "\n")
    for name, value in {"SERRY_SECRET_FILE": tmp_path / "secret", "SERRY_ENCRYPT": encrypt, "SERRY_LINKS": "tcp"}.items():
        monkeypatch.setenv(name, str(value))
    with Cluster(tmp_path) as c:
        c.start_all()
        ports = {c.port} | {int(segment["address"].rpartition(":")[2]) for segment in c.pool()["segments"]}
        with capture(ports) as packets:
            assert c.read(c.write(1)) < TOLERANCE
        listing = subprocess.check_output([serry_file("serry"), "store", "ls", "--master", c.address, "--json"], timeout=60)
        blocks = {key: c.inspector.get(key) for key in (json.loads(line)["key"] for line in listing.splitlines())}
    assert blocks and len(packets) > 3 * sum(map(len, blocks.values())), "two replicas and one load"
    names = sum(key.encode() in packets for key in blocks)
    values = sum(value[:32] in packets or value[-32:] in packets for value in blocks.values())
    print(f"\n{len(packets)} bytes captured, with {names} of {len(blocks)} keys and {values} values")
    assert names == values == (0 if encrypt == "on" else len(blocks))
