"""serry's store, vLLM servers that keep their KV blocks in it, and a proxy that moves a stream between them."""

import contextlib
import dataclasses
import json
import os
import pathlib
import signal
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from instances import PATIENCE, until
from loopback import free_port
from resuming import MOONCAKE
from servers import direct, get, plain_server

BLOCK = 32
FLAGS = f"--served-model-name m --enforce-eager --max-model-len 6144 --block-size {BLOCK} --max-num-seqs 4".split()
FLAGS += ["--kv-cache-memory-bytes", str(256 << 20), "--no-enable-prefix-caching"]  # so that a block can only come from the store
STORE = {"kv_connector": "MooncakeStoreConnector", "kv_role": "kv_both", "kv_connector_extra_config": {"save_decode_cache": True}}


def post(url, body=None):
    request = urllib.request.Request(url, json.dumps(body or {}).encode(), {"Content-Type": "application/json"})
    return direct.open(request, timeout=PATIENCE)


def metric(url, name):
    return sum(float(line.split()[-1]) for line in get(f"{url}/metrics").splitlines() if line.startswith(name))


@dataclasses.dataclass
class Server:
    url: str
    log: pathlib.Path
    group: int

    def counts(self):
        """Returns how many tokens of the requests so far it has loaded, and how many it has had to prefill."""
        asked, loaded = (int(metric(self.url, f"vllm:external_prefix_cache_{name}_total")) for name in ("queries", "hits"))
        return loaded, asked - loaded

    def since(self, counts):
        return tuple(now - then for now, then in zip(self.counts(), counts, strict=True))

    def fingerprint(self):
        with direct.open(f"{self.url}/health", timeout=PATIENCE) as answer:
            return answer.headers.get("X-Serry-Store", "")

    def logged(self, text):
        return text in self.log.read_text(errors="replace")

    def kill(self):
        os.killpg(self.group, signal.SIGKILL)


class Pool(contextlib.ExitStack):
    """A master and one store, and everything that is started beside them."""

    def start(self, folder):
        self.configure(folder)
        return self.start_store()

    def configure(self, folder):
        master = f"127.0.0.1:{free_port()}"
        self.folder, self.master, self.status = folder, master, f"127.0.0.1:{free_port()}"
        config = {"mode": "standalone-store", "master_server_address": master, "metadata_server": "P2PHANDSHAKE", "protocol": "tcp"}
        (folder / "mooncake.json").write_text(json.dumps(config | {"global_segment_size": 0, "local_buffer_size": "64MB"}))
        self.variables = self.enter_context(pytest.MonkeyPatch.context())
        self.variables.setenv("MOONCAKE_CONFIG_PATH", str(folder / "mooncake.json"))
        self.variables.setenv("VLLM_SERVER_DEV_MODE", "1")
        self.variables.setenv("VLLM_CPU_CI_ENV", "1")
        self.variables.delenv("SERRY_ADMIN_TOKEN", raising=False)

    def start_store(self):
        folder, master, metrics = self.folder, self.master, f"127.0.0.1:{free_port()}"
        self.serry("master", f"--listen={master}", f"--http={self.status}", f"--dir={folder}/master")
        log = self.serry(
            "store", "serve", f"--master={master}", "--listen=127.0.0.1", "--memory=512MiB", f"--metrics={metrics}", "--timeout=2m"
        )
        until(lambda: get(f"http://{metrics}/healthz"), log.read_text, 120)
        return self

    def serry(self, *arguments):
        log = self.folder / f"{arguments[0]}.log"
        with log.open("a") as output:
            process = self.enter_context(
                subprocess.Popen([sys.executable, "-m", "_serry_command", *arguments], stdout=output, stderr=output)
            )
        self.callback(process.kill)
        return log

    def servers(self, paths=(), /, **named):
        """Starts servers together. Each has its model, its cores, its connector or None, and further flags."""

        def start(name):
            model, cores, connector, *flags = named[name]
            flags += ["--kv-transfer-config", json.dumps(connector)] if connector else []
            server = plain_server(self.folder / name, model, [*FLAGS, *flags], cores, [*MOONCAKE, *paths], forked=False)
            return Server(*self.enter_context(server))

        with ThreadPoolExecutor(len(named)) as pool:
            return list(pool.map(start, named))


class Proxy:
    """Its streams begin on the first of some servers, because the others are drained."""

    def __init__(self, pool, first, *others, role="--instance", flags=()):
        self.url = f"http://127.0.0.1:{(port := free_port())}"
        servers = [f"{role}={server.url}" for server in (first, *others)]
        log = pool.serry("proxy", "--host=127.0.0.1", f"--port={port}", "--health-timeout=5m", "--stall-timeout=10m", *servers, *flags)
        until(lambda: {i["ready"] for i in json.loads(get(f"{self.url}/instances") or "[]")} == {True}, log.read_text, 120)
        for server in others:
            post(f"{self.url}/instances/drain?url={server.url}").close()

    def resume(self, server):
        post(f"{self.url}/instances/resume?url={server.url}").close()

    def move(self, source, target):
        self.resume(target)
        post(f"{self.url}/instances/drain?url={source.url}&move=true").close()

    def fail_over(self, source, target):
        self.resume(target)
        source.kill()


def generate(url, prompt, count, salt, actions=None):
    """Returns the tokens of a greedy stream, and when each came. An action is called once the stream has as many tokens as its key."""
    body = {"model": "m", "prompt": prompt, "max_tokens": count, "temperature": 0, "ignore_eos": True, "cache_salt": salt}
    tokens, times, actions = [], [], dict(actions or {})
    with post(f"{url}/v1/completions", body | {"stream": True, "return_token_ids": True}) as lines:
        for event in (json.loads(line[6:]) for line in lines if line.startswith(b"data: {")):
            assert "error" not in event, event
            tokens += event["choices"][0]["token_ids"]
            times += [time.monotonic()] * (len(tokens) - len(times))
            for due in [at for at in actions if at <= len(tokens)]:
                actions.pop(due)()
    assert len(tokens) == count
    return tokens, times
