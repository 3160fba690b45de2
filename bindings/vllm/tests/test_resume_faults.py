"""The official clients on all routes of real vLLM, under drains, SIGSTOP, SIGTERM and SIGKILL. Every answer must be the undisturbed one.

A seed chooses the prompts, the order of the faults, and the token at which each strikes. The weights are float32, so that batching and
prefills change no token.
"""

import contextlib
import json
import os
import random
import select
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from instances import PATIENCE, PORTS, until
from resuming import FLAGS, MOONCAKE, PROGRAMS, continued, pair_flags, proxy, running
from servers import CORES, VENV, direct, get, needs_vllm, plain_server
from sessions import processes

pytestmark = [pytest.mark.long, needs_vllm]

SEED = 1
GATED = [*FLAGS, "--scheduler-cls", "gate.Gated", "--max-num-seqs", "32"]
PROXY_FLAGS = ["--stall-timeout=30s"]


@pytest.fixture(autouse=True)
def variables(monkeypatch):
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)


class Instance:
    """A vllm serve with the scheduler of gate.py."""

    def __init__(self, stack, folder, model, flags, core, paths=()):
        self.folder = folder
        forked = "--api-server-count" not in flags  # so one test has normal starts
        server = plain_server(folder, model, [*GATED, *flags], core, [PROGRAMS, *paths], forked)
        self.url, self.log, self.group = stack.enter_context(server)

    def gate(self, tokens):
        (self.folder / "next").write_text(str(tokens))
        (self.folder / "next").replace(self.folder / "gate")

    def held(self):
        """Returns the limit at which the engine was last held, and the number of its requests."""
        return [int(n) for n in (self.folder / "held").read_text().split()] if (self.folder / "held").exists() else []

    def engine_core(self):
        return next(pid for pid, name, group, _, _ in processes() if group == self.group and "EngineCor" in name)

    def metric(self, name):
        return sum(float(line.split()[-1]) for line in get(f"{self.url}/metrics").splitlines() if line.startswith(name))


class Rounds:
    """Sends the requests of rounds.py through a proxy, again and again."""

    def __init__(self, stack, folder, url, kind):
        self.url, self._log, self._proxy_log = url, folder / "rounds.log", folder / "proxy.log"
        command = [VENV / "bin/python", PROGRAMS / "rounds.py", url, str(SEED), kind]
        self._process = stack.enter_context(running(command, self._log, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self.generations = self._read()
        self._begin()
        self.undisturbed = self._read()
        assert not {name: answer for name, answer in self.undisturbed.items() if "error" in answer}

    def _begin(self):
        self._process.stdin.write(b"\n")
        self._process.stdin.flush()

    def _read(self):
        assert select.select([self._process.stdout], [], [], PATIENCE)[0], self._proxy_log.read_text()[-8000:]
        assert (line := self._process.stdout.readline()), self._log.read_text()
        return json.loads(line)

    def admin(self, action, instance, query=""):
        direct.open(f"{self.url}/instances/{action}?url={instance.url}{query}", b"", timeout=60).close()

    def status(self, instance):
        return next(i for i in json.loads(get(f"{self.url}/instances")) if i["url"] == instance.url)

    def disturb(self, fault, tokens, victim, others):
        """Runs a round on the victim, and strikes when its first request has some tokens."""
        for other in others:
            self.admin("drain", other)
        self.admin("resume", victim)
        until(lambda: self.status(victim)["ready"], self._proxy_log.read_text)
        # In a pair, the warm-up of an abandoned move runs on to its first token. The gate must not hold and count it.
        until(lambda: not self.status(victim)["requests"], self._proxy_log.read_text)
        before = continued(self.url)
        (victim.folder / "held").unlink(missing_ok=True)
        victim.gate(0)
        self._begin()
        until(lambda: victim.held() == [0, self.generations], victim.held)
        victim.gate(tokens)
        until(lambda: victim.held()[:1] == [tokens], victim.held)
        for other in others:
            self.admin("resume", other)
        if fault == "drain":
            self.admin("drain", victim, "&move=true")
            victim.gate(tokens + 4)  # a stream moves at its next event
            until(lambda: continued(self.url) > before, self._proxy_log.read_text)
            victim.gate("")  # requests that are not streamed finish where they are
        elif fault == "SIGSTOP":
            os.kill(victim.engine_core(), signal.SIGSTOP)
        elif fault == "SIGTERM":
            os.kill(victim.group, signal.SIGTERM)
        else:
            os.killpg(victim.group, signal.SIGKILL)
        answers = self._read()
        print(f"{fault} at token {tokens}: {len(answers)} requests, of which {continued(self.url) - before} were continued streams")
        different = {name: (want, answers[name]) for name, want in self.undisturbed.items() if answers[name] != want}
        assert not different, f"{fault}: {different}"
        assert continued(self.url) > before
        if fault == "SIGSTOP":
            until(lambda: not self.status(victim)["ready"], self._proxy_log.read_text)
            assert get(f"{victim.url}/health"), "only the report of its steps has shown the hang"
            victim.gate("")
            os.kill(victim.engine_core(), signal.SIGCONT)
            until(lambda: self.status(victim)["ready"], self._proxy_log.read_text)

    def run(self, instances):
        """Applies every fault to one of three instances. The last two faults each end one."""
        chance, alive = random.Random(SEED), list(instances)
        for fault in chance.sample(["drain", "drain", "SIGSTOP"], 3) + chance.sample(["SIGTERM", "SIGKILL"], 2):
            victim = chance.choice(alive)
            others = [instance for instance in alive if instance is not victim]
            self.disturb(fault, chance.randrange(20, 40), victim, others)
            if fault in ("SIGTERM", "SIGKILL"):
                alive = others


@pytest.fixture
def stack():
    with contextlib.ExitStack() as entered:
        yield entered


def start(stack, folder, model, flags, paths=()):
    """Starts an instance for each list of flags, all at once."""
    with ThreadPoolExecutor(len(flags)) as pool:
        return list(pool.map(lambda i: Instance(stack, folder / str(i), model, flags[i], CORES[i % 2], paths), range(len(flags))))


def plain_fleet(stack, folder, model, flags, kind):
    instances = start(stack, folder, model, [flags] * 3)
    url = stack.enter_context(proxy(folder, *(f"--instance={instance.url}" for instance in instances), *PROXY_FLAGS))
    return instances, Rounds(stack, folder, url, kind)


def test_several_api_servers(resume_model, tmp_path, stack):
    flags = ["--api-server-count", "2", "--sse-keep-alive-interval", "1", "--disable-log-stats"]
    instances, rounds = plain_fleet(stack, tmp_path, resume_model, flags, "any")
    rounds.run(instances)


def test_ngram_speculation(resume_model, tmp_path, stack):
    speculation = {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_min": 1, "prompt_lookup_max": 3}
    instances, rounds = plain_fleet(stack, tmp_path, resume_model, ["--speculative-config", json.dumps(speculation)], "greedy")
    assert sum(instance.metric("vllm:spec_decode_num_accepted_tokens_total") for instance in instances) > 0
    rounds.run(instances)


def test_a_pair(resume_model, tmp_path, stack, monkeypatch):
    paths = MOONCAKE
    monkeypatch.setenv("VLLM_MOONCAKE_BOOTSTRAP_PORT", bootstrap := str(next(PORTS)))
    consumer = [*pair_flags("kv_consumer"), "--no-enable-prefix-caching"]
    prefiller, *decoders = start(stack, tmp_path, resume_model, [pair_flags("kv_producer"), *[consumer] * 3], paths)
    roles = ["--prefill", prefiller.url, bootstrap, *(f"--decode={decoder.url}" for decoder in decoders)]
    Rounds(stack, tmp_path, stack.enter_context(proxy(tmp_path, *roles, *PROXY_FLAGS)), "any").run(decoders)
    assert prefiller.metric("vllm:request_success_total") > 0
