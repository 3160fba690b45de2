"""serry proxy with its default flags, before mock engines that have the plugins' real middleware."""

import os
import signal

import openai
import pytest
from instances import until
from routers import Stack, Stream, get

pytestmark = pytest.mark.long


@pytest.fixture
def stack(tmp_path):
    with Stack(tmp_path) as made:
        yield made


def counted(tokens):
    return "".join(f"{i} " for i in range(tokens))


def received(engines):
    return sum(int(get(f"{engine.url}/received")) for engine in engines)


def test_ten_minutes_in_the_queue(stack, monkeypatch):
    """96 streams of 25 s each share four slots. nginx has its default read timeout of 60 s."""
    monkeypatch.setattr("protocol.PATIENCE", 3600)
    direct, routed = ([stack.engine(slots=2) for _ in range(2)] for _ in range(2))
    proxies = [stack.proxy(*(f"--instance={engine.url}" for engine in direct))]
    proxies.append(stack.proxy(f"--router={stack.router('nginx', routed).url}"))
    streams = [Stream(proxy.url, tokens=500) for proxy in proxies for _ in range(96)]
    assert {stream.result() for stream in streams} == {counted(500)}
    assert received(direct) == received(routed) == 96


def test_a_host_is_lost_behind_a_router(stack):
    """nginx would wait for an hour, and goes on choosing the stopped engine."""
    engines = [stack.engine() for _ in range(3)]
    proxy = stack.proxy(f"--router={stack.router('nginx', engines, 'proxy_read_timeout 1h;').url}")
    streams = [Stream(proxy.url, tokens=200) for _ in range(24)]
    until(lambda: all(stream.events > 3 for stream in streams), str, 300)
    os.kill(engines[0].process.pid, signal.SIGSTOP)
    assert {stream.result() for stream in streams} == {counted(200)}
    assert "instance_stalled" not in get(f"{proxy.url}/metrics")
    print(f"the longest pause was {max(stream.pause for stream in streams):.1f} s")


@pytest.mark.parametrize("streamed", [False, True])
def test_a_crashing_request_with_the_retries_of_an_sdk(stack, streamed):
    """Without the proxy, the SDK's three attempts crash three engines."""
    engines = [stack.engine() for _ in range(6)]
    proxy = stack.proxy(f"--router={stack.router('nginx', engines).url}")
    with openai.OpenAI(base_url=f"{proxy.url}/v1", api_key="any") as client:
        with pytest.raises(openai.APIError):
            list(client.completions.create(model="m", prompt="crash", max_tokens=20, stream=streamed))
        assert sum(get(f"{engine.url}/health") is None for engine in engines) == 3
        assert client.completions.create(model="m", prompt="Hello", max_tokens=2).choices
