"""Unmodified vLLM: a prefiller and a decoder with MooncakeConnector answer as a single instance without a connector does."""

import contextlib
import json
import os
import pathlib
import runpy
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import engines
import pytest
from engines import until
from installs import copy_model, package, variables
from instances import EAGER_SAMPLER, PORTS, VLLM

pytestmark = pytest.mark.long

EXAMPLE = engines.ROOT / "examples" / "vllm"
client = runpy.run_path(str(EXAMPLE / "complete.py"))

TOKENS = 16
TOLERANCE = 1e-4  # vLLM's sums depend on which requests share a batch
KV_BYTES_PER_TOKEN = 2 * 2 * 128 * 4  # layers, keys and values, elements, float32

# Each prompt is used once, so that the decoder's prefix cache never replaces a transfer.
PROMPTS = [f"{i:03d} The quick brown fox jumps over the lazy dog while the moon rises over the lake. " * (1 + i % 4) for i in range(48)]


def environment(*paths):
    """Returns the variables with which vLLM has serry-mooncake, and no plugin."""
    return variables(*paths, package("mooncake")) | EAGER_SAMPLER | {"HF_HUB_OFFLINE": "1", "VLLM_CPU_CI_ENV": "1"}


def make_model(folder, *flags):
    copy_model("vllm", folder / "model", EXAMPLE / "make_model.py", *flags)


class Server:
    """A role in a cluster. It keeps its port when it is started again."""

    connector, forked = "MooncakeConnector", True

    def __init__(self, cluster, role=None):
        self.cluster, self.role, self.port = cluster, role, next(PORTS)
        self.url, self.log = f"http://127.0.0.1:{self.port}", cluster.folder / f"{role or 'single'}.log"

    def start(self, *more, **env):
        flags = "--dtype float32 --enforce-eager --max-model-len 512 --block-size 32 --max-num-seqs 8".split()
        flags += ["--kv-cache-memory-bytes", "268435456", *more]
        if self.role:  # with vLLM's default protocol, rdma
            flags += ["--kv-transfer-config", json.dumps(self.transfer_config())]
        core = sorted(os.sched_getaffinity(0))[-1 if self.role == "kv_consumer" else 0]
        instance = VLLM("model", flags, self.log, self.cluster.env | env, self.port, str(core), self.forked)
        self.wait, self.signal, self.kill = instance.wait, instance.signal, instance.kill
        self.cluster.callback(instance.kill)
        return self

    def transfer_config(self):
        return {"kv_connector": self.connector, "kv_role": self.role}


class Cluster(contextlib.ExitStack):
    def start(self, folder):
        self.folder, bootstrap = folder, next(PORTS)
        self.bootstrap = f"http://127.0.0.1:{bootstrap}"
        self.env = environment(pathlib.Path(__file__).with_name("vllm_hooks"))
        self.env |= {"SERRY_TEST_HOOKS": str(folder), "VLLM_MOONCAKE_BOOTSTRAP_PORT": str(bootstrap)}
        make_model(folder)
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
