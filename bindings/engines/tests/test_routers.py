"""serry proxy before and behind real routers. The manual's table of routes must say what happens."""

import json
import re

import pytest
from installs import ROOT
from kills import Fleet
from relays import Relay
from routers import Stack, Stream, continued, get, kill_busiest, serry

pytestmark = pytest.mark.long

ROUTERS = {"nginx": "nginx", "smg": "SMG", "vllm_router": "vllm-router"}
ORDERS = ["proxy, then router", "router, then proxy"]
PATHS = ["/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages", "/generate"]


@pytest.fixture
def stack(tmp_path):
    with Stack(tmp_path) as made:
        yield made


def chain(stack, order, router, engines):
    """Returns the URL for clients, and the proxy."""
    if order == ORDERS[0]:
        proxy = stack.proxy(f"--router={stack.router(router, engines).url}")
        return proxy.url, proxy
    proxy = stack.proxy(*(f"--instance={engine.url}" for engine in engines))
    proxy.until(lambda: all(row["ready"] for row in json.loads(get(f"{proxy.url}/instances"))))
    return stack.router(router, [proxy]).url, proxy


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("router", ROUTERS)
def test_a_kill_loses_no_stream(stack, router, order):
    engines = [stack.engine(), stack.engine()]
    url, proxy = chain(stack, order, router, engines)
    streams = kill_busiest(url, engines) + [Stream(url) for _ in range(4)]
    assert {stream.result() for stream in streams} == {"".join(f"{i} " for i in range(100))}
    assert continued(proxy) >= 4


@pytest.mark.parametrize("router", ROUTERS)
def test_a_router_as_an_instance_causes_a_warning(stack, router):
    engine = stack.engine()
    assert "--router" in stack.proxy(f"--instance={stack.router(router, [engine]).url}").log.read_text()
    assert "--router" not in stack.proxy(f"--instance={engine.url}").log.read_text()


@pytest.fixture(scope="module", params=["vllm", "sglang"])
def fleet(request, tmp_path_factory):
    with Fleet(request.param, tmp_path_factory.mktemp(request.param)) as made:
        made.name, made.relays = request.param, [made.enter_context(Relay(i)) for i in made.start().instances]
        yield made


def outcome(url, proxy, path):
    """Returns a cell of the manual's table. A stream must be right, or end with an error."""
    (plain := Stream(url, path, 60, model="tiny")).join()
    if plain.error or not plain.events:
        print(path, plain.error)
        return "not served"
    before = continued(proxy)
    Relay.cut(b"data: {", 6, pause=0.5)
    (cut := Stream(url, path, 60, model="tiny")).join()
    assert not Relay.plans and plain.result().startswith(cut.text)
    if cut.error:
        assert cut.error["code"] == "stream_not_continuable", cut.error
        return "error"
    assert cut.result() == plain.text and continued(proxy) > before
    return "yes"


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("router", ROUTERS)
def test_every_route(stack, fleet, router, order):
    url, proxy = chain(stack, order, router, fleet.relays)
    assert serry("status", proxy.url).returncode == 0
    got = [outcome(url, proxy, path) for path in PATHS if fleet.name == "sglang" or path != "/generate"]
    manual = (ROOT / "docs/reference/proxy.md").read_text()
    row = re.search(rf"(?m)^\| {order} \| {ROUTERS[router]} [\d.]+ \| (.*) \|$", manual)[1]
    assert got == row.split(" | ")[: len(got)]
    carried = [path for path, cell in zip(PATHS, got, strict=False) if cell == "yes"]
    assert serry("drill", proxy.url).returncode == (0 if len(carried) == len(got) else 3)
    if len(carried) < len(got):
        assert serry("drill", proxy.url, "--routes", ",".join(carried)).returncode == 0
