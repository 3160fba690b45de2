"""Answers that are not streamed, from mock engines with the real middleware: drains, routers and mixed releases."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import protocol
import pytest
import wholes
from installs import ROOT
from instances import until
from routers import Stack, Stream, continued, get, serry

pytestmark = pytest.mark.long

ROUTERS = ["nginx", "smg", "vllm_router"]
RELEASE = "2064564a"  # 0.4.0, whose plugin records only streams


@pytest.fixture
def stack(tmp_path):
    with ThreadPoolExecutor(16) as pool, Stack(tmp_path) as made:
        made.pool = pool
        yield made


@pytest.fixture
def old_plugin(tmp_path):
    archive = subprocess.run(["git", "archive", f"{RELEASE}:bindings/python/src", "_serry_plugin"], cwd=ROOT, capture_output=True)
    if archive.returncode != 0:
        pytest.skip(f"needs the commit {RELEASE}; in a shallow clone, run git fetch --unshallow")
    (folder := tmp_path / "old").mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True, timeout=600)
    return folder


def ask(url, tokens=100, prompt="Hello"):
    status, kind, answer = wholes.ask(url, "/v1/completions", {"model": "m", "prompt": prompt, "max_tokens": tokens})
    assert (status, kind) == (200, "application/json"), answer
    assert answer["choices"][0]["text"] == "".join(f"{i} " for i in range(tokens))


def count(name, *engines):
    return sum(int(get(f"{engine.url}/{name}")) for engine in engines)


def begin(stack, proxy, engines, tokens=100):
    """Returns the future of an answer that is half done, its engine, and the other one."""
    before = {engine: count("tokens", engine) for engine in engines}
    answer = stack.pool.submit(ask, proxy.url, tokens)
    until(lambda: answer.done() or count("tokens", *engines) >= sum(before.values()) + 50, str, 300)
    return answer, *sorted(engines, key=lambda engine: before[engine] - count("tokens", engine))


def direct(stack, engines):
    proxy = stack.proxy(*(f"--instance={engine.url}" for engine in engines))
    proxy.until(lambda: serry("status", proxy.url).stdout.count("working") == len(engines))
    return proxy


def test_a_drain_moves_the_answer(stack):
    engines = [stack.engine(), stack.engine()]
    proxy = direct(stack, engines)
    answer, first, second = begin(stack, proxy, engines, 200)
    protocol.call(f"{proxy.url}/instances/drain?url={first.url}&move=true", {}).close()
    answer.result()
    assert "stream moved" in proxy.log.read_text()
    assert count("tokens", first) < 200 and count("tokens", second) < 200


@pytest.mark.parametrize("other", ["weights", "release"])
def test_it_starts_again_where_it_cannot_continue(stack, old_plugin, other):
    engines = [stack.engine(), stack.engine("b") if other == "weights" else stack.engine(plugin=old_plugin)]
    proxy = direct(stack, engines)
    protocol.call(f"{proxy.url}/instances/drain?url={engines[1].url}", {}).close()
    answer, first, second = begin(stack, proxy, engines)
    protocol.call(f"{proxy.url}/instances/resume?url={second.url}", {}).close()
    first.kill()
    answer.result()
    assert count("tokens", second) == 100 and 'outcome="restarted"} 1' in get(f"{proxy.url}/metrics")


@pytest.mark.parametrize("router", ROUTERS)
def test_a_kill_behind_a_router(stack, router):
    engines = [stack.engine(), stack.engine()]
    proxy = stack.proxy(f"--router={stack.router(router, engines).url}")
    ask(proxy.url, 2)  # its answer announces the capability
    answer, first, second = begin(stack, proxy, engines)
    first.kill()
    answer.result()
    assert continued(proxy) == 1 and count("tokens", second) < 70


@pytest.mark.parametrize("router", ROUTERS)
def test_old_and_new_plugins_behind_a_router(stack, old_plugin, router):
    """Each answer is right, and is generated once."""
    engines = [stack.engine(), stack.engine(plugin=old_plugin)]
    flags = [] if router == "nginx" else ["--policy=round_robin"]
    for first in range(2):  # so that a proxy meets either one first
        proxy = stack.proxy(f"--router={stack.router(router, engines[first:] + engines[:first], *flags).url}")
        before = count("tokens", *engines)
        for _ in range(4):
            ask(proxy.url, 3)
        list(stack.pool.map(ask, [proxy.url] * 8, [3] * 8))
        Stream(proxy.url, "/v1/completions", 3).result()
        assert count("tokens", *engines) - before == 13 * 3


@pytest.mark.parametrize("routed", [False, True])
def test_the_stall_timeout_spares_a_queue_and_an_answer_without_notes(stack, routed):
    """The first answer takes over twice the stall timeout, and the second waits for it."""
    engine = stack.engine(slots=1)
    front = f"--router={stack.router('nginx', [engine]).url}" if routed else f"--instance={engine.url}"
    proxy = stack.proxy(front, "--stall-timeout=6s")
    ask(proxy.url, 2)
    first = stack.pool.submit(ask, proxy.url, 280, "beams")
    until(lambda: first.done() or count("running", engine), str, 300)
    ask(proxy.url, 5)
    first.result()
    assert count("received", engine) == 3 and "attempt failed" not in proxy.log.read_text()
