"""serry.ep.Repair, serry.ep.in_blocks, and examples/torch/elastic_experts.py, which uses both."""

import functools
import os
import pathlib
import re
import runpy
import signal
import subprocess
import sys
import threading
import time

import pytest
import ranks
import test_hosts
from loopback import free_port

pytestmark = pytest.mark.serry

EXAMPLE = pathlib.Path(__file__).parents[3] / "examples/torch/elastic_experts.py"
EXPERTS = 12


def example(rank, host):
    if host:
        test_hosts.enter(host)
    sys.argv = [str(EXAMPLE)]
    runpy.run_path(str(EXAMPLE), run_name="__main__")


def lose_two_and_let_them_return(size, hosts, env):
    with ranks.Ranks(example, 0, group=False, timeout=240, env=env | {"WORLD_SIZE": str(size)}) as job:
        dead = []

        def start(rank, **more):
            return job.add(example, rank, hosts[rank], **more)

        def wait_until_safe(active):
            """The example exits if an output differs, or if a step lacks an expert."""
            live = [i for i in range(len(job.processes)) if i not in dead]
            job.until(lambda: all(f"{active} ranks, can lose a rank" in job.output(i).strip().rpartition("\n")[2] for i in live), dead)

        for rank in range(size):
            start(rank)
        wait_until_safe(size)
        for rank in 1, size - 1:
            job.signal(rank)
            dead.append(rank)
            wait_until_safe(size - len(dead))
        returned = [start(rank, SERRY_REJOIN="1") for rank in dead]
        wait_until_safe(size)
        for i in returned:
            held = [int(n) for n in re.findall(r"(\d+) experts here", job.output(i))]
            assert held[0] == 0 and held[-1] > 0, job.output(i)
        live = [i for i in range(len(job.processes)) if i not in dead]
        for drained in live[:1], live[1:]:
            for i in drained:
                job.signal(i, signal.SIGTERM)
            dead += drained
            job.until(lambda drained=drained: all(": drained" in job.output(i) for i in drained), dead)


def test_example_on_one_host():
    lose_two_and_let_them_return(4, [0] * 4, {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())})


def test_example_on_three_hosts(tmp_path):
    with test_hosts.created("ipv4", tmp_path, 3) as hosts:
        env = test_hosts.DEFAULTS | {"MASTER_ADDR": hosts.ips[0], "MASTER_PORT": str(test_hosts.PORT)}
        lose_two_and_let_them_return(6, [hosts.pids[rank // 2] for rank in range(6)], env)


@pytest.mark.long
def test_example_under_serry_run():
    command = [test_hosts.SERRY, "run", "-n", "4", "--max-restarts", "3", "--", sys.executable, EXAMPLE]
    with subprocess.Popen(["timeout", "600", *command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as run:

        def safe_pid(rank, other_than):
            for line in run.stdout:
                assert "differs" not in line
                if (m := re.search(rf"rank {rank} \(pid (\d+)\).*: 4 ranks, can lose", line)) and int(m[1]) != other_than:
                    return int(m[1])
            pytest.fail("the job has ended")

        try:
            pid = safe_pid(0, None)
            for _ in range(2):
                os.kill(pid, signal.SIGKILL)
                pid = safe_pid(0, pid)
        finally:
            run.terminate()


def filled(buffer, slots, width=4):
    """Returns one layer's weights, in which expert e is all e + 1."""
    import torch

    weights = torch.zeros(slots, width)
    for slot, expert in enumerate(buffer.local_experts()[:slots]):
        weights[slot] = expert + 1
    return weights


def checked_step(buffer, repair, weights, ids):
    """Returns the experts that were missing. All others must have all of their weights."""
    import torch

    slots = repair.select()
    assert all((weights[slot] == e + 1).all() for slot, e in zip(slots, buffer.local_experts(), strict=True))

    def experts(rows, counts):
        return rows * weights[slots, :1].repeat_interleave(torch.tensor(counts, dtype=torch.long), 0)

    ids = torch.tensor(ids)[:, None]
    out, handle = buffer.run(torch.ones(len(ids), 1), ids, torch.ones(len(ids), 1), experts)
    assert torch.equal(out, (ids + 1.0).where(handle.missing_experts < 0, 0))
    return set(handle.missing_experts.flatten().tolist()) - {-1}


def bad_weights(rank):
    import serry
    import torch

    buffer, errors = serry.ep.Buffer(num_experts=EXPERTS, replicas=2), []
    good = filled(buffer, 8)
    for weights in (
        [good + 1 if rank == 2 else good],
        [good.bfloat16() if rank == 2 else good],
        [good[:6] if rank == 2 else good],
        [good[:5] if rank == 2 else good],
        [good.t() if rank == 2 else good],
        [good, good] if rank == 2 else [good],
        [(good, torch.zeros(3, 2))] if rank == 2 else [good],
        good if rank == 2 else [good],
    ):
        with pytest.raises(ValueError) as error:
            serry.ep.Repair(buffer, weights)
        errors.append(str(error.value))
    repair = serry.ep.Repair(buffer, [good])
    with pytest.raises(serry.ep.StepFailed, match="Repair.select"):
        buffer.run(torch.ones(1, 1), torch.zeros(1, 1, dtype=torch.long), torch.ones(1, 1), lambda rows, _: rows)
    with pytest.raises(ValueError, match="call Repair.sync before"):
        repair.select()
    repair.sync()
    assert not checked_step(buffer, repair, good, range(EXPERTS))
    return errors


def test_bad_weights_fail_on_all_ranks():
    patterns = (
        r"ranks \d and 2 have different weights for expert \d+ of layer 0",
        r"weights of rank 2 have the format .*bfloat16 \[4\].*rank 0 .*float32",
        r"too few spare slots: the weights of rank 2 have 6 slots.*give each rank 8 slots",
        r"rank 2.*weights has 5 slots, but this rank holds 6 experts",
        r"rank 2.*weights\[0\]\[0\] must be contiguous",
        r"rank 2.*weights\[0\]\[0\] and weights\[1\]\[0\] share memory",
        r"rank 2.*weights\[0\]\[1\] has 3 slots",
        r"rank 2.*weights must be a list",
    )
    for errors in ranks.run(bad_weights, 4):
        for pattern, error in zip(patterns, errors, strict=True):
            assert re.search(pattern, error), error


def misused(rank):
    import serry
    import torch

    buffer, batch = serry.ep.Buffer(num_experts=EXPERTS, replicas=2), (torch.ones(1, 1), torch.tensor([[0]]), torch.ones(1, 1))
    repair = serry.ep.Repair(buffer, [filled(buffer, EXPERTS), filled(buffer, EXPERTS)])
    repair.sync()
    repair.select(rank)
    with pytest.raises(serry.ep.StepFailed, match="rank 1 .*the layer of Repair.select"):
        buffer.run(*batch, lambda rows, _: rows)
    del repair
    with pytest.raises(RuntimeError, match="its Repair was closed or dropped"):
        buffer.run(*batch, lambda rows, _: rows)


def moved(rank):
    import serry

    buffer = serry.ep.Buffer(num_experts=EXPERTS, replicas=2)
    weights = filled(buffer, EXPERTS)
    repair = serry.ep.Repair(buffer, [weights])
    weights.share_memory_()
    with pytest.raises(ValueError, match=r"weights\[0\]\[0\] has moved"):
        repair.sync()


def test_weights_that_have_moved_are_an_error():
    ranks.run(moved, 2)


def test_different_layers_and_a_dropped_repair_are_errors():
    ranks.run(misused, 2)


def rebalance(rank):
    import serry
    import torch

    buffer = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun")
    weights = filled(buffer, 8)
    repair, steps_while_busy = serry.ep.Repair(buffer, [weights], rebalance_every=10), 0
    for hot in 0, 5, 10, 3:  # more than the spare slots hold, so experts must leave
        everywhere = False
        while not everywhere:
            steps_while_busy += repair.sync().busy
            assert not checked_step(buffer, repair, weights, [*range(EXPERTS), *[hot] * 200])
            holds = torch.tensor([hot in buffer.local_experts()]).int()
            torch.distributed.all_reduce(holds)
            everywhere = holds.item() == 4
    return steps_while_busy


def test_rebalancing_does_not_stop_the_steps():
    assert all(ranks.run(rebalance, 4))


def source_dies(rank):
    import serry

    buffer = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun")
    weights = filled(buffer, EXPERTS, width=1 << 18)  # a copy takes two reads, and half a second
    repair = serry.ep.Repair(buffer, [weights], bytes_per_second=2 << 20)
    if rank == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    while not (status := repair.sync()).missing:
        if rank == 1 and status.fetched_bytes:
            os.kill(os.getpid(), signal.SIGKILL)
        checked_step(buffer, repair, weights, range(EXPERTS))
    while (status := repair.sync()).busy:
        time.sleep(0.001)
    return status.missing, checked_step(buffer, repair, weights, range(EXPERTS))


def test_source_dies_in_mid_copy():
    with ranks.Ranks(source_dies, 3) as job:
        count, missing = job.results(dead=(1, 2))[0]
        assert count == len(missing) > 0
        assert re.search(r"cannot copy the weights of expert \d+ of layer 0 from rank 1", job.output(0)), job.output(0)


def wrong_replacement(rank, folder, mistake):
    import serry

    buffer, replacement = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun"), serry.joined().replacement
    weights = filled(buffer, EXPERTS, width=8 if replacement and mistake == "shape" else 4)
    if replacement:
        with pytest.raises(ValueError, match="rank 2 have the format" if mistake == "shape" else "and 2 have different weights"):
            serry.ep.Repair(buffer, [weights + 1], loaded=buffer.local_experts()).sync()
        while not (folder / "served").exists():  # it lives on, and holds nobody up
            time.sleep(0.01)
        return
    repair, entered = serry.ep.Repair(buffer, [weights]), False
    if rank == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    while not entered:
        entered = bool(serry.boundary())
        repair.sync()
        assert not checked_step(buffer, repair, weights, range(EXPERTS))
    (folder / "served").touch()


@pytest.mark.parametrize("mistake", ["shape", "values"])
def test_replacement_with_other_weights_fails_alone(tmp_path, mistake):
    with ranks.Ranks(wrong_replacement, 3, tmp_path, mistake, group_timeout=600) as job:
        job.until(lambda: job.processes[2].exitcode is not None, dead=[2])
        job.add(wrong_replacement, 2, tmp_path, mistake, SERRY_REJOIN="1")
        job.results(dead=[2])


def linear_experts(rank, dtype_name, threads):
    import serry
    import torch

    torch.manual_seed(0)
    torch.set_num_threads(threads)
    dtype, nn = getattr(torch, dtype_name), torch.nn
    ffn = [nn.Sequential(nn.Linear(200, 520), nn.SiLU(), nn.Linear(520, 200)).to(dtype) for _ in range(6)]
    buffer, row_counts = serry.ep.Buffer(num_experts=6, replicas=2, on_failure="rerun"), []

    def experts(rows, counts):
        row_counts.append(counts)
        return torch.cat([serry.ep.in_blocks(ffn[e], part) for e, part in zip(buffer.local_experts(), rows.split(counts), strict=True)])

    torch.manual_seed(rank)
    batches = [(torch.randn(n, 200).to(dtype), *torch.rand(n, 6).topk(2)[::-1]) for n in (0, 1, 2, 7, 40, 150)]
    with torch.no_grad():
        before = [buffer.run(*batch, experts)[0].clone() for batch in batches]
        if rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        assert all(torch.equal(buffer.run(*batch, experts)[0], out) for batch, out in zip(batches, before, strict=True))
    assert row_counts[-1] != row_counts[len(batches) - 1]


@pytest.mark.parametrize(("dtype", "threads"), [("float32", 1), ("bfloat16", 1), ranks.long("float32", 2), ranks.long("bfloat16", 2)])
def test_linear_experts_are_bit_identical_after_a_loss(dtype, threads):
    ranks.run(linear_experts, 3, dtype, threads, dead=[1])


def slow_and_drained(rank):
    import serry
    import torch

    buffer = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun", strict=True)
    weights = filled(buffer, 9)
    repair = serry.ep.Repair(buffer, [weights], avoid_slow_ranks=True)
    x, ids, gates, got = torch.ones(EXPERTS, 128), torch.arange(EXPERTS)[:, None], torch.ones(EXPERTS, 1), []

    def experts(rows, _):
        got.append(len(rows))
        time.sleep(0.05 * len(rows) * (rank == 3))
        return rows

    while repair.speeds()[3] > 20:
        repair.sync()
        repair.select()
        buffer.run(x, ids, gates, experts)
    assert rank != 3 or 0 < got[-1] < got[0] / 2, got

    def padded_step():
        """Its blocks have room for the rows of two ranks, which is enough only without rerouting."""
        rows, _, handle, _, _ = buffer.low_latency_dispatch(x, ids, EXPERTS, EXPERTS, use_fp8=False, rows_per_expert=2)
        assert rows.shape == (len(buffer.local_experts()), 2, 128)
        return buffer.low_latency_combine(rows, ids, gates, handle)[0]

    with pytest.raises(serry.ep.Rerun, match="slow rank"):
        padded_step()
    assert torch.equal(padded_step(), x)

    while repair.speeds()[3]:
        repair.sync()
        if rank == 3 and repair.drain():
            return serry.leave()
        assert not checked_step(buffer, repair, weights, range(EXPERTS))
    assert rank or not repair.drain()
    repair.sync()
    if rank == 0:
        with pytest.raises(serry.ep.NoRoom, match="can hold 18 experts"):
            repair.drain()
    assert not checked_step(buffer, repair, weights, range(EXPERTS))


def test_a_slow_rank_is_avoided_and_drained():
    ranks.run(slow_and_drained, 4)


LAYERS, MANY = 3, 32


def in_tight_slots(rank, folder):
    """32 experts are in 8 * 5 slots. Each step uses all of them, and its exact sum is known."""
    import serry
    import torch

    buffer = serry.ep.Buffer(num_experts=MANY, on_failure="rerun", strict=True)
    layers = [torch.nn.Parameter(torch.zeros(5, 2)) for _ in range(LAYERS)]

    def load(layer, expert, slot):
        layers[layer][slot] = 100 * layer + expert + pathlib.Path(folder, "stale").exists()

    def repeat(weights, rows, counts):
        return weights.repeat_interleave(torch.tensor(counts, dtype=torch.int64), 0)

    with torch.no_grad():
        for slot, expert in enumerate([] if serry.joined().replacement else buffer.local_experts()):
            for layer in range(LAYERS):
                load(layer, expert, slot)
    repair, ids, said = serry.ep.Repair(buffer, layers, load=load, rebalance_every=None), torch.arange(MANY).view(4, 8), None
    while True:
        serry.boundary()
        status = repair.sync()
        everyone = pathlib.Path(folder, "stop").exists()
        try:
            if (everyone or pathlib.Path(folder, f"drain{rank}").exists()) and repair.drain():
                return serry.leave()
        except serry.ep.NoRoom:
            assert everyone  # this rank saw the file one step before the others
        for layer in range(0 if status.missing else LAYERS):
            weights = layers[layer].detach()[repair.select(layer)]
            try:
                out, _ = buffer.run(torch.ones(4, 2), ids, torch.ones(4, 8), functools.partial(repeat, weights))
            except serry.ep.StepFailed as error:
                assert error.reason == serry.ep.Reason.UNCOVERED
                break
            assert torch.equal(out[:, 0], (100.0 * layer + ids).sum(1))
        state = "no room" if status.no_room else "missing" if status.missing else "busy" if status.busy else "serving"
        if said != (said := f"{state} on {sum(map(bool, repair.speeds()))}"):
            print(said, flush=True)
        time.sleep(0.002)


def test_load_restores_experts_in_few_slots(tmp_path):
    with ranks.Ranks(in_tight_slots, 8, str(tmp_path), timeout=240) as job:
        dead = []

        def kill(rank):
            job.signal(rank)
            dead.append(rank)

        job.until(lambda: "serving on 8" in job.output(7))
        (tmp_path / "stale").touch()
        kill(0)
        job.until(lambda: any("in storage differs" in job.output(i) for i in range(8)), dead)
        assert "serving on 7" not in job.output(7)
        (tmp_path / "stale").unlink()
        job.until(lambda: "serving on 7" in job.output(7), dead)
        kill(1)
        job.until(lambda: "no room on 6" in job.output(7), dead)
        for rank in 0, 1:
            job.add(in_tight_slots, rank, str(tmp_path), SERRY_REJOIN="1")
        job.until(lambda: job.output(7).count("serving on 8") > 1, dead)
        (tmp_path / "drain2").touch()
        job.until(lambda: job.output(7).count("serving on 7") > 1, [*dead, 2])
        (tmp_path / "stop").touch()
        job.results(dead=dead)


def exits_while_loading(rank):
    import serry
    import torch

    loading = threading.Event()

    def load(layer, expert, slot):
        loading.set()
        time.sleep(0.2)

    repair = serry.ep.Repair(serry.ep.Buffer(num_experts=2), [torch.zeros(2, 4)], loaded=[], load=load)
    while not loading.is_set():
        status = repair.sync()
    assert len(status) == 8 and status.missing == 2 and not status.no_room
    globals()["kept"] = repair


def test_a_program_may_end_during_a_load():
    ranks.run(exits_while_loading, 1)


def with_an_attention_rank(rank):
    import serry

    def start(slots, loads=False):
        buffer = serry.ep.Buffer(num_experts=EXPERTS, on_failure="rerun", strict=True)
        weights = filled(buffer, slots[rank])
        load = (lambda _, expert, slot: weights[slot].fill_(expert + 1)) if loads else None
        return buffer, serry.ep.Repair(buffer, [weights], load=load), weights

    with pytest.raises(ValueError, match="too few slots: the 3 ranks have 9 together"):
        start([0, 3, 3, 3], loads=True)
    with pytest.raises(ValueError, match="no rank has loaded expert 0, and rank 0 has no slots"):
        start([0, 12, 12, 12])
    buffer, repair, weights = start([0, 6, 8, 4], loads=True)
    for survivors in 4, 3:
        while (status := repair.sync()).busy or sum(map(bool, repair.speeds())) > survivors:
            time.sleep(0.002)
        assert not status.missing and not checked_step(buffer, repair, weights, list(range(EXPERTS)))
        assert bool(buffer.local_experts()) == (rank > 0) and repair.speeds()[0] == 100
        if survivors == 4:
            ranks.die_last(3)


def test_a_rank_may_have_no_slots():
    ranks.run(with_an_attention_rank, 4, dead=[3])
