"""What the tests of elastic groups and of weight updates share: models with other weights, streams, and a group of three nodes."""

import contextlib
import http.client
import json
import shutil
import subprocess
import threading
import time

import engines
import torch
from instances import PORTS
from mooncake._library import serry_file
from pools import request
from sglang_servers import generate, post

PROMPTS = [f"{n:03d} The quick brown fox jumps over the lazy dog while the moon rises over the lake. " * (1 + n % 2) for n in range(6)]
KEY = "admin"
ADMIN = {"Authorization": f"Bearer {KEY}"}
ELASTIC = "--elastic-ep-backend mooncake --moe-a2a-backend mooncake --deepep-mode low_latency --enable-dp-lm-head --moe-dense-tp-size 1"


@contextlib.contextmanager
def proxy(cluster, flags):
    """Runs serry proxy, and yields its port."""
    port = next(PORTS)
    command = [serry_file("serry"), *f"proxy --protocol sglang --port {port} {flags}".split()]
    with (cluster.folder / f"proxy{port}.log").open("w") as log, subprocess.Popen(command, stderr=log) as process:
        try:
            cluster.until(lambda: engines.listens(port) and request(port, "GET", "/readyz")[0] == 200)
            yield port
        finally:
            process.kill()


def variant(model, seed):
    """Writes a copy of a model with other weights, and returns its folder and its tensors. Seed 0 keeps the weights."""
    folder = shutil.copytree(model, f"{model}-{seed}", dirs_exist_ok=True)
    data = bytearray((model / "model.safetensors").read_bytes())
    start, noise, tensors = 8 + int.from_bytes(data[:8], "little"), torch.Generator().manual_seed(seed), {}
    for name, entry in json.loads(data[8:start]).items():
        if name != "__metadata__":
            begin, end = entry["data_offsets"]
            tensors[name] = torch.frombuffer(data, dtype=torch.float32, count=(end - begin) // 4, offset=start + begin).view(entry["shape"])
            tensors[name] += torch.randn(entry["shape"], generator=noise) * (0.1 if seed else 0)
    with open(f"{folder}/model.safetensors", "wb") as file:
        file.write(data)
    return folder, tensors


def admin(port, path, body):
    return post(port, path, body, **ADMIN)


def answers(port, rank=None):
    return [generate(port, prompt, rank) for prompt in PROMPTS]


def check(port, wanted, rank=None):
    for got, want in zip(answers(port, rank), wanted, strict=True):
        got.check(want)


def answers_from_disk(port, folder):
    """Returns what a server says after SGLang has loaded a model itself."""
    admin(port, "/update_weights_from_disk", {"model_path": str(folder)})
    return answers(port)


def events(port, path, body):
    """Yields the events of a stream."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=engines.PATIENCE)) as connection:
        connection.request("POST", path, json.dumps(body | {"stream": True}), {"Content-Type": "application/json"})
        response = connection.getresponse()
        assert response.status == 200, response.read()
        for line in response:
            if line.startswith(b"data: {"):
                yield json.loads(line[6:])


def long_stream(port, rank=None, tokens=2000):
    sampling = {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True}
    return events(port, "/generate", {"text": PROMPTS[0], "sampling_params": sampling, "routed_dp_rank": rank})


class Repeater(threading.Thread):
    """Calls a function until the block ends, and then raises its first exception."""

    def __init__(self, call, pause):
        super().__init__(daemon=True)
        self.call, self.pause, self.error, self.stopping = call, pause, None, threading.Event()

    def run(self):
        try:
            while not self.stopping.wait(self.pause):
                self.call()
        except BaseException as error:
            self.error = error

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        self.join(2 * engines.PATIENCE)
        if self.error is not None:
            raise self.error
        assert not self.is_alive()


class Group:
    """An elastic group with one rank on each node. Any rank but one may be lost."""

    def __init__(self, cluster, size=3, flags="", name="node"):
        self.cluster, self.name, self.starts = cluster, name, 0
        self.env = {"SGLANG_TCP_STORE_PORT": str(next(PORTS))}  # otherwise all groups of a host would have the same
        self.flags = f"{ELASTIC} --dist-init-addr 127.0.0.1:{next(PORTS)} --chunked-prefill-size {128 * size} --ep-num-redundant-experts 6"
        self.flags += f" --tp-size {size} --attn-dp-size {size} --nnodes {size} --enable-eplb --admin-api-key {KEY} {flags}"
        self.nodes = {rank: self._serve(rank) for rank in range(1, size)}
        cluster.until(lambda: all(node.logged("server_args=") for node in self.nodes.values()))  # each checks that node 0's ports are free
        self.head = self._serve(0)
        self.port = self.head.port

    def _serve(self, rank, flags=""):
        self.starts += 1
        return self.cluster.serve(f"{self.name}{rank}-{self.starts}", "moe", f"{self.flags} --node-rank {rank} {flags}", **self.env)

    def ask(self, rank):
        """Returns the status of a short request to a rank."""
        body = {"text": "a", "sampling_params": {"max_new_tokens": 1}, "routed_dp_rank": rank}
        return request(self.port, "POST", "/generate", body, **{"Content-Type": "application/json"})[0]

    def replace(self, rank):
        self.nodes[rank] = self._serve(rank, "--elastic-ep-join-mode recover")
        return self.nodes[rank]

    def recover(self, rank):
        """Returns when a replacement serves. SGLang admits it only in a forward pass, so rank 0 gets requests meanwhile."""
        self.replace(rank)
        self.cluster.until(lambda: time.sleep(1) or self.ask(0) == 200 and self.ask(rank) == 200)
