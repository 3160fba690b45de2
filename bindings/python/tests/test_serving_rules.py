"""One table of scenarios for moe.Serve, serry.transformers and serry-vllm, and for examples/moe where they apply."""

import random
import signal
import time

import pytest
import ranks
from serving_jobs import Example, Job, cpu_seconds, until

pytestmark = pytest.mark.serry

KINDS = ["go", "transformers", "vllm"]
loops = pytest.mark.parametrize("kind", KINDS)
slow_loops = pytest.mark.parametrize("kind", [*map(ranks.long, KINDS)])

TIMEOUT = 8  # of the scenarios that outlast it


@slow_loops
def test_a_slow_first_load_is_not_late(kind):
    with Job(kind, timeout=TIMEOUT, files=["slow.4", "slow.5"]) as job:
        job.passes(0, 5)
        job.until_ranks(6)


@loops
def test_sigterm_ends_a_start(kind):
    with Job(kind, timeout=3600, files=["slow.4", "slow.5"]) as job:
        until(lambda: all((job.folder / str(process.pid)).exists() for process in job.processes.values()), "the start")
        job.kill(*range(6), how=signal.SIGTERM)


@loops
def test_a_start_without_storage_fails(kind):
    with Job(kind, files=[f"unreadable.{rank}" for rank in range(6)]) as job:
        until(lambda: not job.alive(), "the end of all ranks")
        assert all(map(job.exit_code, range(6)))


@loops
def test_a_batch_that_makes_experts_raise_fails_alone(kind):
    with Job(kind) as job, job.busy(1, 2) as others:
        assert "a bad row" in job.ask(0, "raise", 7)["error"]
        assert job.until_ranks(5 if kind == "vllm" else 6)[-5:] == [1, 2, 3, 4, 5]
    assert [reply.result() for reply in others] == [{}, {}]


@loops
def test_broken_experts_cost_their_rank(kind):
    with Job(kind) as job, job.busy(0, 1, 2) as others:
        job.mark("broken.3")
        assert job.until_ranks(5) == [0, 1, 2, 4, 5]
    assert [reply.result() for reply in others] == [{}] * 3


def test_broken_experts_cost_their_rank_with_one_replica():
    with Job("vllm", files=["one-replica"]) as job, job.busy(0, 1, 2) as others:
        job.mark("broken.3")
        assert job.until_ranks(5) == [0, 1, 2, 4, 5]
    assert [reply.result() for reply in others] == [{}] * 3


@loops
@pytest.mark.parametrize("beside, most", [((), 2), ((0, 3, 4, 6), 3)])
def test_a_batch_that_crashes_experts_fails_alone(kind, beside, most):
    with Job(kind, size=8) as job:
        job.until_ranks(8)
        with job.busy(*beside) as others:
            reply = job.ask(7, "crash", 2)
            print(reply)
            assert reply is None or "crash or hang" in reply["error"]  # its expert may move to its own sender
        assert all(other.result() in ({}, None) for other in others)
        time.sleep(0.5)
        assert len(set(job.alive()) | {7}) >= 8 - most
        job.passes(job.alive()[0])


@slow_loops
def test_a_batch_that_hangs_experts_fails_alone(kind):
    with Job(kind, size=8, timeout=TIMEOUT) as job:
        job.until_ranks(8)
        assert "2 steps in a row" in job.ask(7, "hang", 2)["error"]


@loops
def test_kills_with_steps_between_them_fail_no_batch(kind):
    with Job(kind, size=8) as job, job.busy(0) as (reply,):
        for victims in [7], [5, 6], [4]:
            job.kill(*victims)
            steps = job.state(0)["steps"]
            until(lambda steps=steps: reply.done() or job.state(0)["steps"] > steps + 1, "a step")
    assert reply.result() == {}


@loops
def test_an_idle_job_repairs_and_admits(kind):
    with Job(kind) as job:
        job.until_ranks(6)
        for victim, how in (0, signal.SIGKILL), (3, signal.SIGTERM):
            job.kill(victim, how=how)
            assert kind != "go" or job.exit_code(victim) == (0 if how == signal.SIGTERM else -how)
            job.until_ranks(5)
            job.start(victim)
            job.until_ranks(6)
        job.passes(0, 3)


def test_the_idle_example_repairs_and_admits():
    with Example() as job:
        job.until_ranks(4)
        job.kill(0)
        job.until_ranks(4)
        job.passes()


@slow_loops
def test_an_idle_job_outlasts_its_timeout(kind):
    with Job(kind, timeout=TIMEOUT) as job:
        job.until_ranks(6)
        time.sleep(1)
        before = cpu_seconds(job.processes[1].pid)
        time.sleep(2 * TIMEOUT)
        share, delays = (cpu_seconds(job.processes[1].pid) - before) / (2 * TIMEOUT), []
        for _ in range(20):
            time.sleep(0.3 + random.random() / 10)
            began = time.monotonic()
            job.passes(0)
            delays.append(time.monotonic() - began)
        print(f"{kind}: {share:.1%} of a core; the slowest of 20 requests took {1e3 * max(delays):.0f} ms")
        job.until_ranks(6)


def lose_experts(job):
    """Kills four of eight ranks at once, and returns how many experts each survivor has loaded when all are back."""
    job.until_ranks(8)
    job.passes(4)
    before = {rank: job.state(rank)["loads"] for rank in (2, 3, 6, 7)}
    job.mark(*(f"unreadable.{rank}" for rank in (0, 1, 4, 5)))
    job.kill(0, 1, 4, 5)
    job.until_ranks(4, "ready")
    job.passes(2)
    return [job.state(rank)["loads"] - loads for rank, loads in before.items()]


@loops
def test_all_survivors_share_a_reload(kind):
    with Job(kind, size=8, layers=8) as job:
        loads = lose_experts(job)
        assert sum(loads) and max(loads) <= sum(loads) / 2, loads


@slow_loops
@pytest.mark.parametrize("files", [["stuck.2", "stuck.3"], ["unreadable.2", "unreadable.3"], ["slow.2", "slow.3", "slow.6", "slow.7"]])
def test_a_reload_outlasts_bad_storage(kind, files):
    with Job(kind, size=8, timeout=TIMEOUT) as job:
        job.until_ranks(8)
        job.mark(*files)
        assert sum(lose_experts(job))


@loops
@pytest.mark.parametrize("other", ["busy", "repeat"])
def test_nobody_starves(kind, other):
    layers = 16
    with Job(kind, size=3, layers=layers) as job, job.busy(1, command=other):
        for chunks in 1, 3:
            job.passes(0, chunks=chunks)
        steps = job.state(1)["steps"]
        with job.busy(0, command="repeat"):
            until(lambda: job.state(1)["steps"] > steps + 2 * layers, "the other rank's passes")


@loops
def test_chunks_cost_no_round_each(kind):
    layers, exchanges = 58, 'serry_operations_total{.*"exchange"'
    with Job(kind, size=3, layers=layers) as job:
        job.passes(0)
        before = job.metric(0, exchanges)
        job.passes(0, chunks=2)
        assert 2 * layers <= (job.metric(0, exchanges) - before) / 2 <= 3 * layers + 2


@loops
def test_an_outage_shows_without_a_step(kind):
    with Job(kind) as job:
        job.until_ranks(6)
        assert not job.missing(4)
        survivor = job.cause_outage()
        until(lambda: job.missing(survivor) and not job.state(survivor)["ready"], "the outage")
        assert "no live replica" in job.verdict(survivor)
        job.unmark("unreadable")
        for rank in range(4):
            job.start(rank)
        job.until_ranks(6)
        assert not job.missing(survivor) and "no live replica" not in job.verdict(survivor)
        job.passes(survivor)


def test_an_outage_of_the_example_shows_without_a_step():
    with Example(replaces=False) as job:
        job.until_ranks(4)
        job.kill(0, 1, 2)
        until(lambda: not job.is_ready() and "no live replica" in job.verdict(3), "the outage")


@pytest.mark.parametrize("kind, seed", [ranks.long(kind, seed) for kind in KINDS for seed in range(4)])
def test_drawn_faults_with_the_layers_of_deepseek(kind, seed):
    """Slow loads, idle periods, kills and bad batches, beside traffic whose every result is checked."""
    chance = random.Random(seed)
    with Job(kind, size=8, layers=58, timeout=TIMEOUT, files=[f"slow.{chance.randrange(8)}"]) as job:
        job.until_ranks(8)
        job.unmark("slow")
        for _ in range(6):
            sender, victim, *rest = chance.sample(range(8), 8)
            fault = chance.choice(["idle", "kill", "raise", "crash"])
            with job.busy(*rest[: chance.randrange(4) * (fault != "idle")]) as others:
                if fault == "idle":
                    time.sleep(TIMEOUT + 1)
                elif fault == "kill":
                    job.kill(victim)
                else:
                    assert job.ask(sender, fault, chance.randrange(12)) != {}
            for other in others:
                assert other.result() in ([{}, None] if fault == "crash" else [{}]), fault
            time.sleep(0.5)
            assert len({*job.alive(), sender}) >= 8 - {"kill": 1, "crash": 3}.get(fault, 0)
            for rank in set(range(8)) - set(job.alive()):
                job.start(rank)
            job.until_ranks(8)
            job.passes(sender, chunks=chance.choice([1, 2]))
