"""Unmodified vLLM: a prefiller and a decoder with MooncakeConnector answer as a single instance without a connector does."""

import contextlib
import importlib.util
import json
import os
import pathlib
import runpy
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import engines
import pytest
from engines import until

pytestmark = pytest.mark.long

EXAMPLE = engines.ROOT / "examples" / "vllm"
client = runpy.run_path(str(EXAMPLE / "complete.py"))

TOKENS = 16
TOLERANCE = 1e-4  # vLLM's sums depend on which requests share a batch
KV_BYTES_PER_TOKEN = 2 * 2 * 128 * 4  # layers, keys and values, elements, float32

# Each prompt is used once, so that the decoder's prefix cache never replaces a transfer.
PROMPTS = [f"{i:03d} The quick brown fox jumps over the lazy dog while the moon rises over the lake. " * (1 + i % 4) for i in range(48)]


class Server:
    """One vllm serve, with all its processes."""

    connector = "MooncakeConnector"

    def __init__(self, cluster, role=None):
        self.cluster, self.role, self.port, self.process = cluster, role, engines.free_port(), None
        self.url, self.log = f"http://127.0.0.1:{self.port}", cluster.folder / f"{role or 'single'}.log"
        cluster.callback(self.kill)

    def start(self, *more, **env):
        flags = "--dtype float32 --enforce-eager --max-model-len 512 --block-size 32 --kv-cache-memory-bytes 268435456 --max-num-seqs 8"
        command = [self.cluster.venv / "bin/vllm", "serve", "model", *flags.split(), "--host", "127.0.0.1", "--port", str(self.port)]
        if self.role:  # with vLLM's default protocol, rdma
            command += ["--kv-transfer-config", json.dumps(self.transfer_config())]
        command += more
        cores = sorted(os.sched_getaffinity(0))
        env = self.cluster.env | {"VLLM_CPU_OMP_THREADS_BIND": str(cores[-1 if self.role == "kv_consumer" else 0])} | env
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=self.cluster.folder, env=env, stdout=log, stderr=log, start_new_session=True)
        return self

    def transfer_config(self):
        return {"kv_connector": self.connector, "kv_role": self.role}

    def wait(self):
        def healthy():
            assert self.process.poll() is None, self.log.read_text()[-5000:]
            with contextlib.suppress(OSError):
                return client["fetch"](f"{self.url}/v1/models")
            time.sleep(0.5)

        until(healthy, 600)

    def signal(self, number):
        os.killpg(self.process.pid, number)

    def kill(self):
        if self.process:
            with contextlib.suppress(ProcessLookupError):
                self.signal(signal.SIGKILL)
            self.process.wait()
            self.process = None


class Cluster(contextlib.ExitStack):
    def start(self, folder):
        self.folder, self.venv = folder, engines.environment("vllm", "vllm.sh")
        packages = folder / "packages"  # vLLM's environment stays as it is
        packages.mkdir()
        for name in ("mooncake", "serry", "_serry_plugin"):
            (packages / name).symlink_to(pathlib.Path(importlib.util.find_spec(name).origin).parent)
        bootstrap = engines.free_port()
        self.bootstrap = f"http://127.0.0.1:{bootstrap}"
        self.env = os.environ | {
            "PYTHONPATH": os.pathsep.join([str(pathlib.Path(__file__).with_name("vllm_hooks")), str(packages)]),
            "SERRY_TEST_HOOKS": str(folder),
            "VLLM_MOONCAKE_BOOTSTRAP_PORT": str(bootstrap),
            "VLLM_RPC_BASE_PATH": self.enter_context(tempfile.TemporaryDirectory()),  # short enough for a socket
            "VLLM_HOST_IP": "127.0.0.1",
            "VLLM_NO_USAGE_STATS": "1",
            "VLLM_CPU_CI_ENV": "1",
            "HF_HUB_OFFLINE": "1",
        }
        subprocess.run([self.venv / "bin/python", EXAMPLE / "make_model.py", folder / "model"], env=self.env, check=True, timeout=600)
        single, self.prefiller, self.decoder = (Server(self, role).start() for role in (None, "kv_producer", "kv_consumer"))
        single.wait()
        self.unused = [(prompt, client["complete"](single.url, prompt, TOKENS)) for prompt in PROMPTS]
        single.kill()
        self.prefiller.wait()
        self.decoder.wait()

    def ask(self, prompt):
        return client["disaggregated"](self.prefiller.url, self.bootstrap, self.decoder.url, prompt, TOKENS)

    def writes(self):
        """Returns (code, bytes, seconds) of each write so far."""
        log = self.folder / "writes"
        return [tuple(map(float, line.split())) for line in log.read_text().splitlines()] if log.exists() else []

    def differences(self, requests, concurrency=1):
        """Returns how far each answer is from the single instance's, after checking that its KV blocks were transferred."""
        cases, before = [self.unused.pop() for _ in range(requests)], len(self.writes())
        with ThreadPoolExecutor(concurrency) as pool:
            answers = list(pool.map(self.ask, [prompt for prompt, _ in cases]))
        writes = self.writes()[before:]
        assert {code for code, _, _ in writes} == {0}
        assert sum(size for _, size, _ in writes) >= sum(len(prompt) - 1 for prompt, _ in cases) * KV_BYTES_PER_TOKEN
        found = [difference(got, want) for got, (_, want) in zip(answers, cases, strict=True)]
        print(f"{requests} requests, {concurrency} at once: log-probabilities differ by at most {max(found):g}")
        return found


def difference(got, want):
    if (got["text"], got["logprobs"]["tokens"]) != (want["text"], want["logprobs"]["tokens"]):
        return float("inf")
    return max(abs(a - b) for a, b in zip(got["logprobs"]["token_logprobs"], want["logprobs"]["token_logprobs"], strict=True))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster() as c:
        c.start(tmp_path_factory.mktemp("vllm"))
        yield c


@pytest.mark.parametrize(("requests", "concurrency"), [(4, 1), (16, 8)])
def test_same_answers(cluster, requests, concurrency):
    assert max(cluster.differences(requests, concurrency)) < TOLERANCE


def test_example_command(cluster):
    prompt, want = cluster.unused.pop()
    servers = ["--prefiller", cluster.prefiller.url, "--bootstrap", cluster.bootstrap, "--decoder", cluster.decoder.url]
    output = subprocess.check_output([sys.executable, EXAMPLE / "complete.py", "--json", *servers, prompt], timeout=300)
    assert difference(json.loads(output), want) < TOLERANCE


def test_rdma_falls_back_with_one_warning(cluster):
    assert [server.log.read_text().count("protocol is not available") for server in (cluster.prefiller, cluster.decoder)] == [1, 1]


def test_a_flipped_byte_is_noticed(cluster):
    (cluster.folder / "flip").touch()
    assert cluster.differences(1)[0] > TOLERANCE


def test_restarted_prefiller(cluster):
    """The new one uses TCP, so the later tests cover that transport."""
    cluster.prefiller.kill()
    cluster.prefiller.start(SERRY_LINKS="tcp").wait()
    assert max(cluster.differences(8, 8)) < TOLERANCE


def test_decoder_killed_in_mid_transfer(cluster):
    pause, paused, before = cluster.folder / "pause", cluster.folder / "paused", len(cluster.writes())
    pause.touch()
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(cluster.ask, cluster.unused.pop()[0])
        until(paused.exists)
        cluster.decoder.signal(signal.SIGSTOP)
        time.sleep(0.5)
        pause.unlink()
        until(lambda: not paused.exists())
        time.sleep(0.5)
        assert len(cluster.writes()) == before, "the write waits for the stopped decoder"
        cluster.decoder.kill()
        assert isinstance(answer.exception(), OSError)
    ((code, _, seconds),) = until(lambda: cluster.writes()[before:])
    print(f"the write failed after {seconds:.2f} s")
    assert code == -1 and seconds < 25, "the death ends the write, not the timeout of 30 s"
    cluster.decoder.start().wait()
    assert max(cluster.differences(8, 8)) < TOLERANCE
