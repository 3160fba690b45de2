"""Elastic expert parallelism in unmodified SGLang with the plugin: no request hangs, and no answer is wrong."""

import collections
import contextlib
import itertools
import random
import time
from concurrent.futures import ThreadPoolExecutor

import engines
import groups
import pytest
import serry.weights
from groups import ADMIN, KEY, PROMPTS, Group, Repeater, admin, answers, check, long_stream, variant
from pools import request
from serry_sglang.weights import update
from sglang_servers import new_cluster, post

pytestmark = pytest.mark.long

KILLS = 10


@pytest.fixture(scope="module")
def group(tmp_path_factory):
    """The tests share it in their order. Experts also move every 200 steps, so that each recovery meets another placement."""
    with new_cluster(tmp_path_factory.mktemp("elastic")) as cluster:
        made = Group(cluster, flags="--eplb-rebalance-num-iterations 200")
        cluster.wait(made.head)
        made.wanted = answers(made.port)
        yield made


def test_the_highest_rank_is_lost_with_the_only_request(group):
    stream = long_stream(group.port, 2)
    next(stream)
    group.nodes[2].kill()
    began = time.monotonic()
    *_, last = stream
    print(f"the stream ended {time.monotonic() - began:.2f} s after the kill")
    assert last["meta_info"]["finish_reason"]["status_code"] == 503
    assert group.ask(2) == 503
    check(group.port, group.wanted)
    assert len(request(group.port, "GET", "/server_info", **ADMIN)[1]["internal_states"]) == 2

    group.recover(2)
    for rank in range(3):
        check(group.port, group.wanted, rank)
    assert len(request(group.port, "GET", "/server_info", **ADMIN)[1]["internal_states"]) == 3


def complete(port, prompt, stream):
    body = {"model": "tiny", "prompt": prompt, "max_tokens": 48, "temperature": 0, "ignore_eos": True}
    choices = [event["choices"][0] for event in groups.events(port, "/v1/completions", body)] if stream else None
    choices = choices or post(port, "/v1/completions", body)["choices"]
    assert choices[-1]["finish_reason"] == "length"
    return "".join(choice["text"] for choice in choices)


def kill_while_it_generates(group, rank):
    def generates():
        time.sleep(0.1)
        loads = request(group.port, "GET", "/v1/loads?include=core")[1]["loads"]
        return any(load["dp_rank"] == rank and load["num_running_reqs"] for load in loads)

    engines.until(generates)
    group.nodes[rank].kill()


@pytest.fixture
def port(group):
    """Of a proxy for the group."""
    with groups.proxy(group.cluster, f"--instance {group.head.url}") as number:
        yield number


def test_kills_and_recoveries_behind_the_proxy(group, port):
    cluster, chance = group.cluster, random.Random(1)
    wanted = {(prompt, stream): complete(group.port, prompt, stream) for prompt in PROMPTS for stream in (True, False)}
    cases, counts, slowest = itertools.cycle(list(wanted)), collections.Counter(), [0]

    def ask():
        case, began = next(cases), time.monotonic()
        assert complete(port, *case) == wanted[case]
        counts["streams" if case[1] else "others"] += 1
        slowest[0] = max(slowest[0], time.monotonic() - began)

    def serve(count):
        goal = counts.total() + count
        cluster.until(lambda: counts.total() >= goal or any(client.error for client in clients))

    for kill in range(KILLS):
        rank = 1 + kill % 2
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(Repeater(ask, chance.uniform(0, 0.2))) for _ in range(6)]
            serve(3)
            kill_while_it_generates(group, rank)
            serve(6)
        with Repeater(ask, 10):  # the replacement needs the cores
            group.recover(rank)
        check(group.port, group.wanted, rank)

    ended = group.head.log.read_text(errors="replace").count("with status 503")
    print(f"{KILLS} kills: {dict(counts)}, the slowest in {slowest[0]:.1f} s; {ended} losses ended requests")
    assert ended >= KILLS // 2


def test_weights_outlast_losses_and_recoveries(group, port):
    (first_folder, first), (second_folder, second) = (variant(group.cluster.models / "moe", seed) for seed in (1, 2))
    wanted = [groups.answers_from_disk(group.port, folder) for folder in (first_folder, second_folder)]
    assert len({answer[0].texts[0] for answer in (*wanted, group.wanted)}) == 3
    with serry.weights.Publisher(first) as publisher:
        publisher.publish(1, first)
        update(publisher, group.head.url, api_key=KEY)
        group.nodes[1].kill()
        assert group.ask(1) == 503
        check(group.port, wanted[0])  # the lost rank's experts must not come from the disk

        publisher.publish(2, second)
        update(publisher, group.head.url, api_key=KEY)
    group.recover(1)  # without the trainer
    for rank in range(3):
        check(group.port, wanted[1], rank)
    assert post(group.port, "/generate", {"text": "a", "routed_dp_rank": 1})["meta_info"]["weight_version"] == "2"

    # The recovered rank's weights are of the same job as the others', so they continue its streams.
    texts = [complete(group.port, prompt, True) for prompt in PROMPTS]
    with ThreadPoolExecutor(len(PROMPTS)) as pool:
        streams = [pool.submit(complete, port, prompt, True) for prompt in PROMPTS]
        kill_while_it_generates(group, 1)
        assert [stream.result() for stream in streams] == texts

    admin(group.port, "/update_weights_from_disk", {"model_path": str(first_folder)})
    group.recover(1)
    check(group.port, wanted[0], 1)


def test_a_replacement_refuses_weights_that_it_cannot_get(group):
    admin(group.port, "/begin_weight_update", {})
    admin(group.port, "/end_weight_update", {})
    group.nodes[1].kill()
    replacement = group.replace(1)
    engines.until(lambda: replacement.logged("cannot join: the group has no copy"), 900)
    replacement.kill()
