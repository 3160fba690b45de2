"""Buffers that end early, replacements that make them again, and experts that lose their replicas."""

import os
import re
import signal
import time
import urllib.request

import pytest
import ranks
import test_hosts
from loopback import free_port

pytestmark = pytest.mark.serry

EXPERTS = 12
SKEWED = [[e for e in range(EXPERTS) if e % 3 != rank] for rank in range(3)]


def step(buffer):
    """Sends a token to every expert, and returns those that were missing. Expert e multiplies by e + 1."""
    import torch

    def experts(rows, counts):
        return rows * (torch.tensor(buffer.local_experts()) + 1).repeat_interleave(torch.tensor(counts))[:, None]

    ids = torch.arange(EXPERTS)[:, None]
    out, handle = buffer.run(torch.ones(EXPERTS, 1), ids, torch.ones(EXPERTS, 1), experts)
    assert torch.equal(out, (ids + 1.0).where(handle.missing_experts < 0, 0))
    return [e for e in handle.missing_experts.flatten().tolist() if e >= 0]


def ends_early(rank, how):
    import serry
    import torch
    import torch.distributed as dist

    buffer = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun")
    step(buffer)
    if rank != 2:
        assert [step(buffer) for _ in range(3)] == [[]] * 3
        assert buffer.active_ranks() == (0, 1)
    elif how == "drop":
        del buffer
    else:
        buffer.destroy()
    total = torch.ones(1)
    dist.all_reduce(total)
    assert total == 3, "it has left only that buffer"
    assert step(serry.ep.Buffer(num_experts=EXPERTS)) == []


@pytest.mark.parametrize(("how", "backend"), [("destroy", "serry"), ("drop", "serry"), ("drop", "gloo")])
def test_buffer_that_ends_early_is_a_lost_rank(how, backend):
    ranks.run(ends_early, 3, how, backend=backend)


def drop_many(rank):
    import psutil
    import serry
    import torch

    resident, x = [], torch.ones(512, 2048)
    for _ in range(36):
        buffer = serry.ep.Buffer(num_experts=EXPERTS)
        _, handle = buffer.run(x, torch.arange(512)[:, None] % EXPERTS, torch.ones(512, 1), lambda rows, _: rows)
        del buffer
        resident.append(psutil.Process().memory_info().rss)
    assert handle.active_ranks == (0, 1)
    return (min(resident[-8:]) - resident[11]) / x.nbytes  # the heap of malloc grows at first


def test_dropped_buffers_are_freed():
    assert max(ranks.run(drop_many, 2)) < 6  # each buffer has at least twice the size of x


def backward_after_drop(rank):
    import serry
    import torch

    x = torch.ones(3, 2, requires_grad=True)
    out = serry.ep.Buffer(num_experts=2).run(x, torch.full((3, 1), 1 - rank), torch.ones(3, 1), lambda rows, _: 2 * rows)[0]
    out.sum().backward()
    return x.grad.tolist()


def test_graph_keeps_a_dropped_buffer():
    assert ranks.run(backward_after_drop, 2) == [[[2, 2]] * 3] * 2


def replaced(rank, folder, arguments, error):
    import serry

    usual = {"num_experts": EXPERTS, "replicas": 2, "on_failure": "rerun"}
    if not serry.joined().replacement:
        buffer = serry.ep.Buffer(**usual)
        buffer.set_placement(SKEWED)
        if rank == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        while not serry.boundary():
            step(buffer)
    elif error:
        with pytest.raises(ValueError, match=f"rank 2 cannot take over the buffer: {error}"):
            serry.ep.Buffer(**usual | arguments)
        with pytest.raises(RuntimeError, match="restart the process"):
            serry.ep.Buffer(**usual)
        while not (folder / "served").exists():  # it lives on, and holds nobody up
            time.sleep(0.01)
        return None
    else:
        buffer = serry.ep.Buffer(**usual | arguments)
        assert buffer.local_experts() == SKEWED[2]
    assert [step(buffer) for _ in range(3)] == [[]] * 3
    (folder / "served").touch()
    active = buffer.active_ranks()  # before the last step, after which the others leave
    return step(buffer), len(active) if error else None


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({}, None),
        ({"placement": SKEWED}, None),
        ({"placement": SKEWED[::-1]}, "placement gives rank 0 the experts"),
        ({"on_failure": "drop"}, "on_failure is 'drop', but the other ranks have 'rerun'"),
        ranks.long({"strict": True}, "strict is True"),
        ranks.long({"num_experts": 24}, "num_experts is 24"),
        ranks.long({"replicas": 3}, "replicas is 3"),
    ],
)
def test_replacement_takes_the_placement_or_fails_alone(tmp_path, arguments, error):
    with ranks.Ranks(replaced, 3, tmp_path, arguments, error, group_timeout=600) as job:
        job.until(lambda: job.processes[2].exitcode is not None, dead=[2])
        job.add(replaced, 2, tmp_path, arguments, error, SERRY_REJOIN="1")
        assert job.results(dead=[2])[:2] == [([], 2 if error else None)] * 2


def host_is_lost(rank, pids):
    import serry
    import torch.distributed as dist

    test_hosts.enter(pids[rank // 2])
    dist.init_process_group("serry", "serry://")
    buffer = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun")
    step(buffer)
    if rank // 2 == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    missing = step(buffer)
    assert buffer.active_ranks() == (0, 1, 4, 5)
    return missing + step(buffer)


def test_default_replicas_survive_a_host(tmp_path):
    with test_hosts.created("ipv4", tmp_path, 3) as hosts:
        env = test_hosts.DEFAULTS | {"MASTER_ADDR": hosts.ips[0], "MASTER_PORT": str(test_hosts.PORT), "SERRY_HEARTBEAT_LIMIT": "3s"}
        assert ranks.run(host_is_lost, 6, hosts.pids, group=False, env=env, dead=(2, 3), timeout=120) == [[], [], None, None, [], []]


def loses_experts(rank, port):
    import serry
    import torch.distributed as dist

    if rank == 0:
        os.environ["SERRY_METRICS_ADDR"] = f"127.0.0.1:{port}"
    dist.init_process_group("serry", "serry://")

    def metric():
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as page:
            return int(re.search(r"(?m)^serry_ep_missing_experts\S* (\d+)", page.read().decode())[1])

    buffer = serry.ep.Buffer(num_experts=EXPERTS, on_failure="drop")
    if rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    assert [step(buffer) for _ in range(3)][-1] == [6, 7, 8, 9, 10, 11]
    during = metric()
    buffer.destroy()
    return during, metric()


def test_missing_experts_are_logged_once_and_counted():
    with ranks.Ranks(loses_experts, 2, free_port(), group=False, env={"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}) as job:
        assert job.results(dead=[1])[0] == (6, 0)
        assert re.findall(r"no live replica.*experts=\W*([\d ]+)", job.output(0)) == ["6 7 8 9 10 11"], job.output(0)


def late(rank, stopped):
    import serry

    buffer = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun")
    buffer.set_timeout(0.1)
    if rank == 2:
        if stopped:
            os.kill(os.getpid(), signal.SIGSTOP)
        time.sleep(3600)
    missing, active = step(buffer), buffer.active_ranks()
    buffer.set_timeout(None)
    return missing + step(buffer), active  # the second step keeps the other rank from leaving too early


@pytest.mark.parametrize("stopped", [False, True])
def test_timeout_on_one_host_does_not_depend_on_the_heartbeat_limit(stopped):
    assert ranks.run(late, 3, stopped, dead=[2], env={"SERRY_HEARTBEAT_LIMIT": "1h"}) == [([], (0, 1))] * 2 + [None]


def lost_between_the_exchanges_of_a_combine(rank):
    import serry
    import torch

    buffer, ids = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun"), torch.arange(EXPERTS)[:, None]
    rows, _, weights, _, handle, _ = buffer.dispatch(torch.ones(EXPERTS, 1), topk_idx=ids, topk_weights=torch.ones(EXPERTS, 1))
    if rank == 2:
        serry.ep.Handle._sum = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(serry.ep.Rerun) as error:
        buffer.combine(rows, handle, weights)
    return error.value.ranks, step(buffer)


def test_combine_with_weights_reports_a_loss():
    assert ranks.run(lost_between_the_exchanges_of_a_combine, 3, dead=[2]) == [((2,), [])] * 2 + [None]


def second_loss_in_a_combine(rank, policy):
    """Rank 2 dies between the exchanges, and rank 3 after the second has failed. Only rank 0 is slow enough to learn of both."""
    import serry
    import torch

    buffer, ids = serry.ep.Buffer(num_experts=EXPERTS, replicas=3, on_failure=policy), torch.arange(EXPERTS)[:, None]
    rows, _, weights, _, handle, _ = buffer.dispatch(torch.ones(EXPERTS, 1), topk_idx=ids, topk_weights=torch.ones(EXPERTS, 1))
    exchange = serry.ep.Handle._sum

    def second_exchange(*args):
        if rank == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        try:
            return exchange(*args)
        finally:
            if rank == 3:
                time.sleep(0.3)
                os.kill(os.getpid(), signal.SIGKILL)
            while rank == 0 and 3 in buffer.active_ranks():
                time.sleep(0.01)

    serry.ep.Handle._sum = second_exchange
    with pytest.raises(serry.RankLost) as error:
        buffer.combine(rows, handle, weights)
    return error.value.ranks, error.value.epoch


@pytest.mark.parametrize("policy", ["rerun", "fail"])
def test_survivors_agree_on_the_losses_in_a_combine_with_weights(policy):
    slow, fast, _, _ = ranks.run(second_loss_in_a_combine, 4, policy, dead=[2, 3])
    assert slow == fast and 2 in slow[0]
