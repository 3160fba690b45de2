"""serry-vllm serve on unmodified vLLM, with tiny random models: its answers, its faults and its bad input."""

import os
import pathlib
import signal
import socket
import threading
import urllib.error
from concurrent.futures import ThreadPoolExecutor

import pytest
from instances import until
from loopback import free_port
from servers import CORES, Launcher, get, needs_vllm, plain_server, stream, tiny_model

pytestmark = [pytest.mark.long, needs_vllm]

# A token is a byte, so these prompts share cached blocks, and their prefills take several chunks.
FLAGS = "--dtype bfloat16 --max-model-len 2048 --kv-cache-memory-bytes 100000000 --block-size 32".split()
FLAGS += "--max-num-batched-tokens 64 --max-num-seqs 8".split()
EAGER = [*FLAGS, "--enforce-eager"]
PROMPTS = [f"{'All of these prompts begin with the same words. ' * 3}{'This one goes on. ' * i}{i}" for i in range(6)]


@pytest.fixture(scope="module")
def qwen3(tmp_path_factory):
    return tiny_model(tmp_path_factory.mktemp("qwen3"), "qwen3_moe")


def values(answer):
    return [logprob for _, logprob in answer.tokens]


def one_by_one(url):
    return [values(stream(url, prompt, 32)) for prompt in PROMPTS]


@pytest.mark.parametrize(("architecture", "mode"), [("qwen3_moe", "eager"), ("qwen2_moe", "compiled")])
def test_answers_equal_those_of_one_instance(tmp_path, architecture, mode):
    model, flags = tiny_model(tmp_path, architecture), EAGER if mode == "eager" else FLAGS
    with plain_server(tmp_path / "single", model, flags, CORES[0]) as (url, _, _):
        cold, cached = one_by_one(url), one_by_one(url)
    with Launcher(tmp_path / "ranks", model, "--ranks", 3, *flags, forked=mode == "eager") as launcher:
        urls = [launcher.rank(rank)["url"] for rank in range(3)]
        with ThreadPoolExecutor(3) as pool:  # the ranks' prefills and decodes meet in the same rounds
            assert list(pool.map(one_by_one, urls)) == [cold] * 3
            assert launcher.url
            os.kill(launcher.rank(0)["pid"], signal.SIGKILL)
            assert list(pool.map(one_by_one, urls[1:])) == [cached] * 2
        hits = [line for line in get(f"{urls[1]}/metrics").splitlines() if line.startswith("vllm:prefix_cache_hits_total")]
        assert float(hits[0].split()[-1]) > 0
        with ThreadPoolExecutor(6) as pool:
            list(pool.map(lambda prompt: stream(launcher.url, prompt, 32), PROMPTS))
        launcher.process.terminate()
        assert launcher.end() == (0, None)
        assert "differ from a single instance" not in launcher.log()


@pytest.mark.parametrize("architecture", ["qwen3_moe", "gpt_oss"])
def test_a_survivor_reads_lost_experts_again(tmp_path, architecture):
    with Launcher(tmp_path / "ranks", tiny_model(tmp_path, architecture), "--ranks", 3, *EAGER, forked=True) as launcher:
        *lost, survivor = (launcher.rank(rank) for rank in range(3))
        assert launcher.url
        want, begun = values(stream(survivor["url"], "short", 300)), threading.Event()
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(stream, survivor["url"], "short", 300, begun=begun.set)
            assert begun.wait(60)
            for rank in lost:
                os.kill(rank["pid"], signal.SIGKILL)
            assert values(running.result()) == want
        assert "reading the lost experts" in launcher.log() and "cannot fetch an expert" not in launcher.log()
        assert values(stream(launcher.rank(0, other_than=lost[0]["pid"])["url"], "short", 300)) == want
        assert launcher.rank(2)["pid"] == survivor["pid"]


def test_faults(tmp_path, qwen3):
    """One deployment meets all kinds of fault in turn, because a start takes a minute."""
    with Launcher(tmp_path, qwen3, "--ranks", 4, "--rank-timeout", "10s", *EAGER) as launcher, ThreadPoolExecutor(4) as pool:
        url = launcher.url

        def answer(at):
            return values(stream(at, "short", 32))

        def pids():
            return [launcher.rank(rank)["pid"] for rank in range(4)]

        def whole(before, *ranks):
            for rank in ranks:
                assert answer(launcher.rank(rank, other_than=before[rank])["url"]) == want
            launcher.wait(lambda: launcher.metric("serry_vllm_active_ranks") == 4 and not launcher.metric("serry_vllm_missing_replicas"))

        want, before = answer(url), pids()
        print("a second loss after the repair, before any replacement; ranks 0 and 1 load the same experts")
        for lost in 0, 1:
            os.kill(before[lost], signal.SIGKILL)
            launcher.wait(lambda lost=lost: launcher.metric("serry_vllm_active_ranks") == 3 - lost)
            assert launcher.metric("serry_vllm_missing_experts") == 0
            if not lost:
                launcher.wait(lambda: not launcher.metric("serry_vllm_missing_replicas"))
        assert answer(url) == want
        assert launcher.metric("serry_vllm_active_ranks") == launcher.metric("serry_vllm_rank_failures_total") == 2
        whole(before, 0, 1)

        print("a worker, an engine and an API server hang")
        before = pids()
        for pid in launcher.process_of(0, "Worker"), launcher.process_of(1, "EngineCor"), before[2]:
            os.kill(pid, signal.SIGSTOP)
        for rank, why in enumerate(["evicted", "its engine has not responded", "its API server has not responded"]):
            assert why in launcher.wait(lambda rank=rank: launcher.last("exited", pid=before[rank]))["text"]
        whole(before, 0, 1, 2)

        print("three ranks die in the middle of a stream, which waits for their experts")
        before, survivor, begun = pids(), launcher.rank(3)["url"], threading.Event()
        long = values(stream(survivor, "short", 1500))
        waiting = pool.submit(stream, survivor, "short", 1500, begun=begun.set)
        assert begun.wait(60)
        for pid in before[0], launcher.process_of(1, "Worker"), launcher.process_of(2, "EngineCor"):
            os.kill(pid, signal.SIGKILL)
        launcher.wait(lambda: launcher.metric("serry_vllm_missing_experts") and not get(f"{url}/readyz"))
        with pytest.raises(urllib.error.HTTPError, match="503"):
            answer(url)
        assert values(waiting.result()) == long
        launcher.wait(lambda: get(f"{url}/readyz"))
        whole(before, 0, 1, 2)

        print("all ranks die")
        before = pids()
        for pid in before:
            os.kill(pid, signal.SIGKILL)
        whole(before, 0, 1, 2, 3)

        print("the launcher dies")
        launcher.process.kill()
        until(lambda: not launcher.left(), launcher.left, 60)


def refused(folder, *arguments, want=1):
    with Launcher(folder, *arguments) as launcher:
        code, error = launcher.end()
        assert code == want and error in launcher.log()
        return error


def test_bad_input(tmp_path, qwen3):
    assert "has no experts" in refused(tmp_path / "dense", tiny_model(tmp_path, "llama"))
    assert "of memory" in refused(tmp_path / "cache", qwen3, "--kv-cache-memory-bytes", 1 << 50)
    assert "cannot use this model" in refused(tmp_path / "empty", tmp_path)
    assert "an argument is wrong" in refused(tmp_path / "flag", qwen3, "--rnaks", 2, want=2)
    error = refused(tmp_path / "speculative", qwen3, "--speculative-config", '{"method": "ngram", "num_speculative_tokens": 2}')
    assert "--speculative-config would break the order" in error and "0.32.0" in error
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "in use" in refused(tmp_path / "port", qwen3, "--port", taken.getsockname()[1])


def test_different_models(tmp_path, qwen3):
    flags = ["--ranks", 1, "--nnodes", 2, "--rdzv", f"127.0.0.1:{free_port()}", *EAGER]
    models = qwen3, tiny_model(tmp_path, "qwen3_moe", seed=1)
    with ThreadPoolExecutor(2) as pool:
        for error in pool.map(lambda node: refused(tmp_path / str(node), models[node], "--node-rank", node, *flags), range(2)):
            assert "give all hosts the same model" in error


@pytest.mark.parametrize("fits", [True, False])
def test_numa_nodes(tmp_path, qwen3, fits):
    """The nodes are made up, but the workers' CPUs and memory policies are the kernel's."""
    hook = pathlib.Path(__file__).with_name("two_nodes")
    env = {"GLOO_SOCKET_IFNAME": "lo", "NODE_GIB": "8" if fits else "1", "VLLM_CPU_OMP_THREADS_BIND": "auto"}
    with Launcher(tmp_path, qwen3, "--ranks", 2, *EAGER, path=[hook], env=env, forked=True) as launcher:
        stream(launcher.url, "short", 8)
        assert ("memory is left unbound" in str(launcher.last("warning"))) != fits
        for rank in range(2):
            worker = launcher.process_of(rank, "Worker")
            assert os.sched_getaffinity(worker) == ({int(CORES[rank])} if fits else os.sched_getaffinity(0))
            assert (" bind:" in pathlib.Path(f"/proc/{worker}/numa_maps").read_text()) == fits


def test_a_slow_rank_gets_fewer_rows(tmp_path, qwen3):
    hook, env = pathlib.Path(__file__).with_name("slow_rank"), {"GLOO_SOCKET_IFNAME": "lo", "SLOW_FOLDER": str(tmp_path)}
    with Launcher(tmp_path, qwen3, "--ranks", 3, *EAGER, path=[hook], env=env, forked=True) as launcher:
        url, pid = launcher.rank(0)["url"], launcher.rank(2)["pid"]
        want, counter, slow = values(stream(url, "short", 32)), tmp_path / f"{pid}.rows", tmp_path / f"{pid}.slow"

        def rows():
            """Returns those that rank 2 computes for one answer."""
            before = counter.stat().st_size
            assert values(stream(url, "short", 32)) == want
            print("rows:", count := counter.stat().st_size - before)
            return count

        healthy = rows()
        slow.touch()
        launcher.wait(lambda: rows() < healthy / 3 and "rank 2 is slow" in (tmp_path / "log").read_text())
        slow.unlink()
        launcher.wait(lambda: rows() > healthy * 2 / 3)
