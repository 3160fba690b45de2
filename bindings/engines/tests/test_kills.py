"""Answers of real vLLM and SGLang survive a kill of their instance. make test-engines runs this file."""

import random

import pytest
import wholes
from kills import REQUESTS, Fleet
from relays import Relay
from routers import Stack, continued, serry

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=["vllm", "sglang"])
def fleet(request, tmp_path_factory):
    with Fleet(request.param, tmp_path_factory.mktemp(request.param)) as made:
        made.name = request.param
        yield made.start()


@pytest.fixture
def relayed(fleet, tmp_path):
    """A second proxy, whose connections to the instances can be cut."""
    with Stack(tmp_path) as stack:
        relays = [stack.enter_context(Relay(instance)) for instance in fleet.revive()]
        patient = "--health-timeout=10m", "--stall-timeout=10m", "--max-crashes=100"
        proxy = stack.proxy(*(f"--instance={relay.url}" for relay in relays), *patient)
        proxy.until(lambda: serry("status", proxy.url).returncode == 0)
        yield proxy


def test_whole_answers_survive_cuts(fleet, relayed):
    draw, requests = random.Random(1), wholes.requests(fleet.name, REQUESTS.values())
    wanted = [wholes.ask(fleet.instances[0].url, *request) for request in requests]
    for request, want in zip(requests, wanted, strict=True):
        assert want[0] == 200, want
        wholes.assert_equal(wholes.ask(relayed.url, *request), want, request)
    for turn in range(400):
        request, want = requests[turn % len(requests)], wanted[turn % len(requests)]
        Relay.cut(b": serry chunk", draw.randint(2, 30))
        wholes.assert_equal(wholes.ask(relayed.url, *request), want, (turn, request))
        Relay.plans.clear()  # the answer may have had fewer chunks
        if continued(relayed) >= 100:
            break
    assert continued(relayed) >= 100 and "starts again" not in relayed.log.read_text()


def test_errors_of_whole_answers_are_the_engines(fleet, relayed):
    for path, body in wholes.requests(fleet.name, [{}]):
        for flaw in {"temperature": -1, "sampling_params": {"temperature": -1}}, {"max_tokens": 10**6, "max_output_tokens": -5}:
            request = path, body | flaw
            wholes.assert_equal(wholes.ask(relayed.url, *request), wholes.ask(fleet.instances[0].url, *request), request)
    assert "attempt failed" not in relayed.log.read_text()


def test_the_drill_covers_every_route(fleet, relayed):
    drill = serry("drill", relayed.url)
    assert drill.returncode == 0
    for path, _ in wholes.requests(fleet.name, []):
        rows = [row for row in drill.stdout.splitlines() if f" {path} " in row and "continued on" in row]
        assert {"whole" in row.split() for row in rows} == {False, True}, path


def test_a_whole_answer_keeps_its_tokens(fleet):
    print("of 400 tokens, so many were generated twice:", twice := fleet.check_whole(400))
    assert twice < 40


@pytest.mark.parametrize("kind", REQUESTS)
def test_a_stream_survives(fleet, kind):
    fleet.check(kind)
