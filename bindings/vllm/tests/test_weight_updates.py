"""The weight-transfer backend on unmodified vLLM. Updated servers must answer exactly as one that has loaded the new weights from disk."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from instances import PATIENCE, PORTS, until
from loopback import free_port
from resuming import MOONCAKE, pair_flags, proxy
from servers import CORES, GRANITE, VENV, Launcher, environment, needs_vllm, plain_server, stream, tiny_model

pytestmark = [pytest.mark.long, needs_vllm]

FLAGS = "--dtype bfloat16 --max-model-len 512 --kv-cache-memory-bytes 100000000 --block-size 32 --max-num-seqs 4".split()
EAGER = [*FLAGS, "--enforce-eager"]
BACKEND = ["--weight-transfer-config", '{"backend": "serry"}']
# Each fills cache blocks, which would change the answers if they outlived their weights.
PROMPTS = [f"{topic}: {'these words are here to fill some blocks of the prefix cache, ' * 4}" for topic in ("Rivers", "Chess")]


@pytest.fixture(autouse=True)
def weight_routes(monkeypatch):
    monkeypatch.setenv("VLLM_SERVER_DEV_MODE", "1")


def answers(url):
    return [stream(url, prompt, 8).tokens for prompt in PROMPTS]


@contextlib.contextmanager
def trainer(model):
    """Gives a function that sends an order to weights_trainer.py. The trainer is killed at the end."""
    command = [VENV / "bin/python", pathlib.Path(__file__).with_name("weights_trainer.py"), model]
    process = subprocess.Popen(command, env=environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    watchdog = threading.Timer(2 * PATIENCE, process.kill)
    watchdog.start()

    def order(version, **fields):
        print(json.dumps({"version": version, **fields}), file=process.stdin, flush=True)
        return json.loads(next(line for line in process.stdout if line.startswith("errors "))[7:])

    with process:
        try:
            yield order
        finally:
            watchdog.cancel()
            process.kill()


def from_disk(folder, flags, cores=CORES[0]):
    try:
        with plain_server(folder / "reference", str(folder / "saved"), flags, cores) as (url, _, _):
            return answers(url)
    finally:
        shutil.rmtree(folder / "saved")


def test_granite_servers_with_a_kill_in_mid_update(tmp_path):
    listen = f"127.0.0.1:{free_port()}"

    def server(name, core, **options):
        config = ["--additional-config", json.dumps({"serry_weights": {"stall": 60, **options}})]
        return plain_server(tmp_path / name, GRANITE, [*EAGER, *BACKEND, *config], core)

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(2) as pool:
        with trainer(GRANITE) as order:
            starts = server("survivor", CORES[0], listen=listen), server("victim", CORES[1])
            (survivor, log, _), (victim, victim_log, group) = pool.map(stack.enter_context, starts)
            old = answers(survivor)
            assert len(order(1, servers=[survivor], kill=[victim, group])) == 1
            assert "serving version" not in victim_log.read_text()
            first = answers(survivor)
            assert order(2, servers=[survivor]) == order(2, save=str(tmp_path / "saved")) == []
        shares = [int(got) / int(size) for got, size in re.findall(r"received (\d+) of (\d+) bytes", log.read_text())]
        assert shares[0] >= 1 and shares[1] < 0.04
        updated = answers(survivor)
        with server("restarted", CORES[1], peers=listen) as (restarted, _, _):  # the trainer has gone
            caught_up = answers(restarted)
    assert updated == caught_up
    assert updated == from_disk(tmp_path, EAGER)
    assert old != first != updated


def test_tensor_parallel_ranks_and_bad_input(tmp_path):
    model, flags, cores = tiny_model(tmp_path, "llama"), [*FLAGS, "--tensor-parallel-size", "2"], "|".join(CORES)
    with trainer(model) as order, plain_server(tmp_path / "server", model, [*flags, *BACKEND], cores) as (url, log, _):
        answers(url)
        old = answers(url)  # with cached blocks, as the next ones
        for damage, want in {"name": "do not fit", "shape": "with the shape", "type": "as torch.int32", "missing": "lack all or"}.items():
            assert want in order(1, servers=[url], damage=damage)[0]
        assert answers(url) == old
        assert order(1, servers=[url]) == []
        first = answers(url)
        assert "differ from the published ones" in order(2, servers=[url], damage="shape")[0]
        assert order(2, servers=[url]) == order(2, save=str(tmp_path / "saved")) == []
        updated = answers(url)
    sizes = [int(size) for size in re.findall(r"received \d+ of (\d+) bytes", log.read_text())]
    assert len(sizes) == 4 and max(sizes) < 0.51 * os.path.getsize(f"{model}/model.safetensors")
    assert old != first != updated == from_disk(tmp_path, flags, cores)


def test_a_busy_pair(tmp_path, monkeypatch, eager_sampler):
    """Each answer has one token, so it must be that of one version."""
    monkeypatch.setenv("VLLM_MOONCAKE_BOOTSTRAP_PORT", bootstrap := str(next(PORTS)))
    model, stop, got = tiny_model(tmp_path, "llama"), threading.Event(), []

    def server(role):
        flags = [*EAGER, "--dtype=float32", "--no-enable-prefix-caching", *BACKEND, *pair_flags(role)]
        return plain_server(tmp_path / role, model, flags, CORES[0], MOONCAKE)

    def ask():
        return stream(url, PROMPTS[0], 1).tokens[0][1]

    def load():
        while not stop.is_set():
            got.append(ask())

    with ThreadPoolExecutor(8) as pool, contextlib.ExitStack() as stack:
        order = stack.enter_context(trainer(model))
        pair = [url for url, _, _ in pool.map(stack.enter_context, map(server, ["kv_producer", "kv_consumer"]))]
        url = stack.enter_context(proxy(tmp_path, "--prefill", pair[0], bootstrap, "--decode", pair[1]))
        stack.callback(stop.set)
        wanted, loads = [ask()], [pool.submit(load) for _ in range(8)]
        for version, servers in enumerate([pair, pair[:1], pair, pair[1:], pair], 1):
            assert order(version, servers=servers) == []
            if servers == pair:
                wanted.append(ask())
                enough = len(got) + 16
                until(lambda enough=enough: len(got) > enough or any(f.done() for f in loads), str)
        stop.set()
        for future in loads:
            future.result()
    assert len({round(value, 3) for value in wanted}) == 4
    assert all(min(abs(value - want) for want in wanted) < 1e-4 for value in got)


def test_servers_that_share_experts(tmp_path):
    model = tiny_model(tmp_path, "qwen3_moe")
    with Launcher(tmp_path / "ranks", model, "--ranks", 3, *EAGER, *BACKEND, forked=True) as launcher, ThreadPoolExecutor(1) as pool:
        with trainer(model) as order:
            url, (lost, *urls) = launcher.url, [launcher.rank(rank) for rank in range(3)]
            urls = [rank["url"] for rank in urls]
            old = stream(urls[0], "short", 8).tokens
            assert "no rank has switched" in order(1, servers=urls[:1])[0]
            assert stream(urls[0], "short", 8).tokens == old

            begun = threading.Event()
            running = pool.submit(stream, urls[0], "short", 480, begun=begun.set)
            assert begun.wait(PATIENCE) and order(2, servers=[url]) == []
            running.result()
            before = [answers(at) for at in urls]
            os.kill(lost["pid"], signal.SIGKILL)  # so that experts are moving
            launcher.wait(lambda: launcher.metric("serry_vllm_active_ranks") == 2)
            assert order(3, servers=urls) == order(3, save=str(tmp_path / "saved")) == []
        reference = pool.submit(from_disk, tmp_path, EAGER)
        urls.append(launcher.rank(0, other_than=lost["pid"])["url"])  # the trainer has gone
        launcher.wait(lambda: launcher.metric("serry_vllm_active_ranks") == 3 and not launcher.metric("serry_vllm_missing_replicas"))
        updated = [answers(at) for at in urls]
        for rank in [launcher.rank(rank) for rank in (0, 1)]:  # the survivor must not take their experts from the checkpoint
            os.kill(rank["pid"], signal.SIGKILL)
        updated.append(answers(urls[1]))
    assert updated == [reference.result()] * 4
    assert before[0] == before[1] != updated[0]
