"""serry.ep when ranks die, come and go, and when one has bad input."""

import contextlib
import itertools
import os
import signal
import threading
import time

import ep_reference as ref
import pytest
import ranks
import serry
import test_ep
import test_hosts
import torch
import torch.distributed as dist
from ep_reference import equal
from test_ep import E, N

pytestmark = pytest.mark.serry

hosts = test_hosts.hosts
MOMENTS = ["before dispatch", "in dispatch", "between the halves", "in combine"]


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def step(buffer, b, at=lambda moment: None, limit=N):
    """Runs a low-latency step, and calls at() in each of its MOMENTS."""
    at("before dispatch")
    received, counts, handle, _, hook = buffer.low_latency_dispatch(b.x, b.ids, limit, use_fp8=False, return_recv_hook=True)
    at("in dispatch")
    hook()
    at("between the halves")
    y = ref.padded_experts(buffer.local_experts(), received, counts, into=received)
    out, _, hook = buffer.low_latency_combine(y, b.ids, b.weights, handle, return_recv_hook=True)
    at("in combine")
    hook()
    return out, handle


def check(b, out, handle, lost=(), renormalise=False):
    for got, want in zip((out, handle.missing_experts, handle.lost_weight), ref.combined(b, lost, renormalise), strict=True):
        equal(got, want)


def killed_in_a_step(rank, size, victim, moment, policy, replicas, **shape):
    """Returns what each step has raised, or which ranks have contributed to it."""
    buffer = serry.ep.Buffer(num_experts=E, replicas=replicas, on_failure=policy)
    held = [None] * size
    dist.all_gather_object(held, buffer.local_experts())
    survivors, outcomes = tuple(r for r in range(size) if r != victim), []

    def at(now):
        if now != moment or len(outcomes) != 1:
            return
        if moment == "between the halves":  # or the victim's rows could still be on their way to another host
            with contextlib.suppress(serry.RankLost):
                dist.barrier()
        if rank == victim:
            die()

    for i in range(4):
        b = ref.batch(rank, i, **{"tokens": 9} | shape)
        try:
            out, handle = step(buffer, b, at, limit=len(b.x))
        except serry.RankLost as lost:
            assert lost.ranks == (victim,) and isinstance(lost, serry.ep.Rerun) == (policy == "rerun")
            outcomes.append("lost")
            continue
        lost = [] if victim in handle.active_ranks or replicas > 1 else held[victim]
        check(b, out, handle, lost, policy == "renormalise")
        outcomes.append(handle.active_ranks)
        if i == 0:  # the victim may die only after all ranks have completed the first step
            with contextlib.suppress(serry.RankLost):
                dist.barrier()
    assert outcomes[0] == tuple(range(size)) and outcomes[-1] == survivors == buffer.active_ranks()
    step(buffer, b, at, limit=len(b.x))  # no rank leaves before all have checked that
    assert outcomes.count("lost") in {"fail": [1], "rerun": [0, 1]}.get(policy, [0])
    if moment == "between the halves":
        assert outcomes[1] == ("lost" if policy in ("fail", "rerun") else survivors)
    buffer.destroy()
    return outcomes


def agreed(results, victim):
    outcomes = [r for rank, r in enumerate(results) if rank != victim]
    assert outcomes == outcomes[:1] * len(outcomes)


CASES = [
    (size, size * (i + j) // 3 % size, moment, policy, 2 if policy == "rerun" else 1)
    for size in (2, 3, 4)
    for i, moment in enumerate(MOMENTS)
    for j, policy in enumerate(["fail", "rerun", "drop", "renormalise"])
]


@pytest.mark.parametrize(
    ("size", "victim", "moment", "policy", "replicas"), [c if i % 5 == 0 else ranks.long(*c) for i, c in enumerate(CASES)]
)
def test_kill(size, victim, moment, policy, replicas):
    agreed(ranks.run(killed_in_a_step, size, size, victim, moment, policy, replicas, dead=[victim]), victim)


def on_two_hosts(rank, pids, ips, folder):
    test_hosts.enter(pids[rank // 2])
    test_hosts.init("tcp", rank, 3, ips, folder)
    buffer = serry.ep.Buffer()
    test_ep.normal(buffer, rank, 3, hidden=7168, tokens=64)
    test_ep.low_latency(buffer, rank, 3, use_fp8=True, hidden=7168, tokens=64, limit=64)
    return killed_in_a_step(rank, 3, 1, "between the halves", "rerun", 2, hidden=7168, tokens=64)


@pytest.mark.long
@pytest.mark.parametrize("family", ["ipv4"])
def test_two_hosts(hosts, tmp_path):
    agreed(ranks.run(on_two_hosts, 3, hosts.pids, hosts.ips, tmp_path, dead=[1], env=test_hosts.DEFAULTS, **test_hosts.RANKS), 1)


def killed_at_any_time(rank, delay):
    """Rank 1 dies somewhere in a loop of steps, which is mostly inside the library."""
    buffer, b = serry.ep.Buffer(num_experts=E, replicas=2, on_failure="rerun"), ref.batch(rank, tokens=32, hidden=2048)
    want, experts, after = ref.combined(b)[0], ref.experts_of(buffer.local_experts()), 0
    if rank == 1:
        threading.Timer(delay, die).start()
    while after < 3:
        out, handle = buffer.run(b.x, b.ids, b.weights, experts)
        equal(out, want)
        after += 1 not in handle.active_ranks


@pytest.mark.parametrize("delay", [0.05, *(ranks.long(i / 137) for i in range(20))])
def test_run_changes_no_bit(delay):
    ranks.run(killed_at_any_time, 3, delay, dead=[1])


def after_a_loss(rank):
    """Gradients respect the renormalisation, a strict buffer fails, and under "rerun" a handle becomes stale."""
    buffer, strict = (
        serry.ep.Buffer(num_experts=E, on_failure="renormalise"),
        serry.ep.Buffer(num_experts=E, on_failure="rerun", strict=True),
    )
    b, gradient = test_ep.small_integers(rank, 1)
    with torch.no_grad():
        rows, *_, old, _ = strict.dispatch(b.x, topk_idx=b.ids)
        strict.combine(rows, old)
        rows, ids, weights, _, handle, _ = buffer.dispatch(b.x, topk_idx=b.ids, topk_weights=b.weights)
        with contextlib.suppress(serry.RankLost):  # rank 2 may leave the barrier and die before a survivor has left it
            dist.barrier()
        if rank == 2:
            die()
        out = buffer.combine(ref.rank_experts(buffer.local_experts(), rows, ids, weights), handle)[0]
        lost = ref.contiguous(E, 3)[2]
        want, missing, _ = ref.combined(b, lost, renormalise=True)
        torch.testing.assert_close(out, want)
        equal(handle.missing_experts, missing)
        with pytest.raises(serry.ep.StepFailed, match="stale.*handle"):
            strict.dispatch(b.x, handle=old)
        with pytest.raises(serry.ep.StepFailed, match="rank 0.*uncovered expert"):
            strict.run(b.x, torch.full_like(b.ids, lost[0]), b.weights, ref.experts_of(strict.local_experts()))
    want = test_ep.gradients_of(ref.combined(b, lost, renormalise=True)[0], b, gradient)
    for layer in test_ep.layers(buffer)[:3]:
        torch.testing.assert_close(test_ep.gradients_of(layer(b.x, b), b, gradient), want, rtol=1e-4, atol=1e-4)


def test_after_a_loss():
    ranks.run(after_a_loss, 3, dead=[2], env={"SERRY_FR_DIR": "off"})


def handles_outlive_a_loss(rank, policy, victim):
    """Nothing that reuses a handle raises. The lost rank's rows keep their places, and its experts are missing."""
    buffer, (b, gradient) = serry.ep.Buffer(num_experts=E, on_failure=policy), test_ep.small_integers(rank, 1)
    local, lost, renormalise = buffer.local_experts(), ref.contiguous(E, 3)[victim], policy == "renormalise"
    want, missing, _ = (t.detach() for t in ref.combined(b, lost, renormalise))
    forward = [layer(b.x, b) for layer in test_ep.layers(buffer)[: 3 if renormalise else 4]]
    with torch.no_grad():
        padded, counts, padded_handle, *_ = buffer.low_latency_dispatch(b.x, b.ids, 2 * N, use_fp8=False)
        y = ref.padded_experts(local, padded, counts)
        buffer.low_latency_combine(y, b.ids, b.weights, padded_handle)
        rows, ids, weights, _, handle, _ = buffer.dispatch(b.x, topk_idx=b.ids, topk_weights=b.weights)
        kept = (handle.source_rank != victim)[:, None]
        with contextlib.suppress(serry.RankLost):
            dist.barrier()
        if rank == victim:
            die()
        for _ in range(2):
            out, summed, _ = buffer.combine(ref.rank_experts(local, rows, ids, weights), handle, weights)
            torch.testing.assert_close(out, want)
            equal(summed, b.weights.where((b.ids >= 0) & (missing < 0), 0))
            equal(handle.missing_experts, missing)
            torch.testing.assert_close(buffer.low_latency_combine(y, b.ids, b.weights, padded_handle)[0], want)
        again, _, weights_again, *_ = buffer.dispatch(b.x + 1, handle, topk_weights=b.weights)
        equal(again, (rows + 1).where(kept, 0))
        equal(weights_again, weights.where(kept, 0))
        equal(handle.source_rank >= 0, kept[:, 0])
    want = test_ep.gradients_of(ref.combined(b, lost)[0], b, gradient)[1]  # the forward pass had nothing to renormalise
    for out in forward:
        equal(test_ep.gradients_of(out, b, gradient)[1], want)


@pytest.mark.parametrize(("policy", "victim", "links"), [("drop", 0, "auto"), ("renormalise", 1, "tcp")])
def test_handles_outlive_a_loss(policy, victim, links):
    ranks.run(handles_outlive_a_loss, 3, policy, victim, dead=[victim], env={"SERRY_FR_DIR": "off", "SERRY_LINKS": links})


def with_newcomers(rank, folder):
    """Rank 1 dies and is replaced, and then rank 3 is added."""
    store = dist.FileStore(str(folder / "store"))
    dist.init_process_group("serry", store=store, rank=rank, world_size=max(3, rank + 1), pg_options=serry.Options(capacity=4))
    buffer, b = serry.ep.Buffer(num_experts=E, replicas=2, on_failure="rerun"), ref.batch(rank)
    while True:
        if serry.boundary() == [3]:
            buffer.set_placement(replicas=2)
        out, handle = buffer.run(b.x, b.ids, b.weights, ref.experts_of(buffer.local_experts()))
        check(b, out, handle)
        if rank == 1 and not serry.joined().replacement:
            die()
        if len(handle.active_ranks) == 4:
            return
        if serry.joined().replacement:
            (folder / "replaced").touch()
        time.sleep(0.01)


def test_replacement_and_growth(tmp_path):
    with ranks.Ranks(with_newcomers, 3, tmp_path, group=False) as world:
        world.until(lambda: world.processes[1].exitcode, dead=[1])
        world.add(with_newcomers, 1, tmp_path, SERRY_REJOIN="1")
        world.until((tmp_path / "replaced").exists, dead=[1])
        world.add(with_newcomers, 3, tmp_path, SERRY_REJOIN="1")
        world.results(dead=[1])


def mistakes(b, old):
    """Returns (the call, the arguments that one rank gets wrong, what all errors must say)."""
    wide, far = b.ids.clone(), b.ids.clone()
    wide[2, 1], far[0, 0] = E, (1 << 32) + 1
    dispatches = [
        ({"x": b.x.double()}, "x must have the dtype"),
        ({"x": b.x.float()}, r"DType f32.*check x"),
        ({"x": b.x[0]}, "x must have the shape"),
        ({"x": b.x[:, :128]}, r"Hidden 128.*check x"),
        ({"x": b.x.to("meta")}, "x must be .* on the device cpu"),
        ({"x": None}, "x must be a tensor"),
        ({"topk_idx": b.ids.float()}, "topk_idx must have the dtype"),
        ({"topk_idx": b.ids[1:]}, "topk_idx must have the shape"),
        ({"topk_idx": wide}, rf"invalid expert \({E},.*topk_idx"),
        ({"topk_idx": far}, "invalid expert.*topk_idx"),
        ({"topk_idx": b.ids - 2}, "invalid expert.*topk_idx"),
        ({"num_experts": 2 * E}, "num_experts"),
        ({"num_experts": 0}, "num_experts must be"),
    ]
    combines = [
        ({"x": torch.zeros(3)}, "x must have the"),
        ({"handle": None}, "handle must come from"),
        ({"handle": old["dispatch"]}, "handle (is stale|must come from)"),
        ({"handle": old["low_latency_dispatch"]}, "handle (is stale|must come from)"),
    ]
    return [
        *((call, *case) for call in ("dispatch", "low_latency_dispatch") for case in dispatches),
        *((call, *case) for call in ("combine", "low_latency_combine") for case in combines),
        ("get_dispatch_layout", {"topk_idx": wide}, "topk_idx is out of range"),
        ("dispatch", {"topk_weights": b.weights.double()}, "topk_weights must have the dtype"),
        ("dispatch", {"x": (b.x, b.weights)}, r"x\[0\] must have the dtype"),
        ("dispatch", {"x": (b.x.to(torch.int8), b.weights[1:])}, r"x\[1\] must have the shape"),
        ("dispatch", {"x": b.x.to(torch.int8)}, "the type and the scales of x"),
        ("combine", {"bias": b.x.float()}, "bias must have the dtype"),
        ("low_latency_combine", {"x": torch.zeros(4, 3 * N, 8).bfloat16()}, "Hidden 8.*check x"),
        ("low_latency_combine", {"x": torch.zeros(4, 3 * N, 256).half()}, "DType f16.*check x"),
        ("low_latency_combine", {"zero_copy": True}, "zero_copy needs a call"),
        ("dispatch", {"handle": old["dispatch"]}, "must be None if handle"),
        ("low_latency_dispatch", {"x": b.x.repeat(2, 1), "topk_idx": b.ids.repeat(2, 1)}, "x has too many tokens: 18"),
        ("low_latency_dispatch", {"num_max_dispatch_tokens_per_rank": N + 1}, "MaxTokens 17.*num_max_dispatch_tokens_per_rank"),
        ("low_latency_dispatch", {"use_fp8": True}, "FP8 true.*use_fp8"),
        ("low_latency_combine", {"topk_weights": b.weights[:, :1]}, "topk_weights must have the shape"),
        ("low_latency_combine", {"topk_idx": b.ids.flip(0)}, "topk_idx differs"),
        ("low_latency_combine", {"out": b.x.float()}, "out must have the dtype"),
    ]


def mistaken_step(buffer, b, call, wrong):
    """Runs a step with other arguments in one call, and returns its handle."""

    def make(name, **arguments):
        return getattr(buffer, name)(**arguments | (wrong if name == call else {}))

    given = {"x": b.x, "topk_idx": b.ids, "num_experts": E}
    if call.startswith("low_latency"):
        x, _, handle, _, hook = make(
            "low_latency_dispatch", **given, num_max_dispatch_tokens_per_rank=N, use_fp8=False, return_recv_hook=True
        )
        hook()
        make("low_latency_combine", x=x, topk_idx=b.ids, topk_weights=b.weights, handle=handle)
    else:
        make("get_dispatch_layout", topk_idx=b.ids, num_experts=E)
        x, *_, handle, _ = make("dispatch", **given, topk_weights=b.weights)
        make("combine", x=x, handle=handle)
    return handle


def bad_input(rank):
    def fails(text):
        return pytest.raises(serry.ep.StepFailed, match=f"rank 1 .*{text}")

    for wrong, text in [
        ({"on_failure": "drop"}, 'on_failure="drop" or "renormalise", but the lowest rank has "fail"'),
        ({"on_failure": "ignore"}, "on_failure must be"),
        ({"device": "cuda:99"}, "device must be cpu"),
        ({"replicas": 2}, "placement"),
        ({"placement": [0, 1, 2]}, "placement is not valid.*expert 3"),
    ]:
        with fails(text):
            serry.ep.Buffer(**{"num_experts": E} | (wrong if rank == 1 else {}))
    buffer, b = serry.ep.Buffer(), ref.batch(rank, tokens=9)
    old = {call: mistaken_step(buffer, b, call, {}) for call in ("dispatch", "low_latency_dispatch")}
    for call, wrong, text in mistakes(b, old):
        with fails(text) as caught:
            mistaken_step(buffer, b, call, wrong if rank == 1 else {})
        assert caught.value.rank == 1
        dist.barrier()  # nobody is still waiting in the step
    with fails("placement"):
        buffer.set_placement([[0, 1], [2]] if rank == 1 else range(E))
    experts = ref.experts_of(buffer.local_experts(E))
    with pytest.raises(ZeroDivisionError) if rank == 1 else fails("experts raised ZeroDivisionError"):
        buffer.run(b.x, b.ids, b.weights, (lambda *_: 1 / 0) if rank == 1 else experts, E)
    received, counts, handle, *_ = buffer.low_latency_dispatch(b.x, b.ids, N, E, use_fp8=False)
    with fails("x must be a tensor"):  # while an earlier step is in flight, which goes on
        buffer.low_latency_dispatch(None if rank == 1 else b.x, b.ids, N, E)
    check(b, buffer.low_latency_combine(ref.padded_experts(buffer.local_experts(E), received, counts), b.ids, b.weights, handle)[0], handle)
    check(b, *buffer.run(b.x, b.ids, b.weights, experts, E))
    buffer.destroy()


def test_bad_input():
    ranks.run(bad_input, 3)


def two_batches(buffer, b, wrong, order=(0, 1), hooks=True):
    """Overlaps two steps. wrong has other arguments for some calls, by (call, step)."""

    def make(call, i, **arguments):
        return getattr(buffer, f"low_latency_{call}")(**arguments | wrong.get((call, i), {}), return_recv_hook=hooks)

    steps = [make("dispatch", i, x=b.x, topk_idx=b.ids, num_max_dispatch_tokens_per_rank=N, use_fp8=False) for i in (0, 1)]
    results = []
    for i in order:
        received, _, handle, _, hook = steps[i]
        if hooks:
            hook()
        results.append(make("combine", i, x=received, topk_idx=b.ids, topk_weights=b.weights, handle=handle))
    for *_, hook in results if hooks else ():
        hook()


def out_of_step(rank):
    buffer, b = serry.ep.Buffer(num_experts=E), ref.batch(rank, tokens=9)
    experts = ref.experts_of(buffer.local_experts())

    @contextlib.contextmanager
    def fails(text):
        with pytest.raises(serry.ep.StepFailed, match=text):
            yield
        dist.barrier()  # nobody is still waiting in the step
        check(b, *buffer.run(b.x, b.ids, b.weights, experts))

    for hooks, odd in itertools.product((True, False), (0, 1)):
        for i, (call, wrong, text) in itertools.product(
            (0, 1),
            [
                ("dispatch", {"x": b.x.double()}, "x must have the dtype"),
                ("dispatch", {"topk_idx": b.ids + E}, "invalid expert"),
                ("combine", {"x": None}, "x must be a tensor"),
                ("combine", {"handle": (1, 2)}, "handle must come from a dispatch, but is a tuple$"),
            ],
        ):
            with fails(f"rank {odd} .*{text}"):
                two_batches(buffer, b, {(call, i): wrong} if rank == odd else {}, hooks=hooks)
        with fails(f"rank {odd} .*in the same order"):
            two_batches(buffer, b, {}, (1, 0) if rank == odd else (0, 1), hooks)
        two_batches(buffer, b, {}, (1, 0), hooks)  # any order works if all ranks have it

    handles = []
    for ids in [[0], [E - 1]], [[E - 1], [0]]:  # each rank gets equally many rows from both
        rows, *_, handle, _ = buffer.dispatch(b.x[:2], topk_idx=torch.tensor(ids))
        buffer.combine(rows, handle)
        handles.append(handle)
    with fails("rank 1 has a stale routing.*check handle"):
        buffer.dispatch(b.x[:2], handle=handles[rank == 1])
    with fails("rank 1 starts a new dispatch.*check handle"):
        buffer.dispatch(b.x[:2], **{"topk_idx": torch.tensor(ids)} if rank == 1 else {"handle": handles[0]})

    scale = torch.ones(1, dtype=b.x.dtype, requires_grad=True)
    with fails("rank 1 .*requires_grad"):  # the others' backward pass meets the next step of rank 1
        buffer.run(b.x.clone().requires_grad_(rank != 1), b.ids, b.weights, lambda rows, _: rows * scale)[0].sum().backward()
        buffer.run(b.x, b.ids, b.weights, experts)
    with fails("zero_copy has no gradient"):
        received, _, handle, *_ = buffer.low_latency_dispatch(b.x.clone().requires_grad_(), b.ids, N, use_fp8=False)
        buffer.low_latency_combine(buffer.get_next_low_latency_combine_buffer(handle), b.ids, b.weights, handle, zero_copy=True)
    buffer.destroy()


def test_out_of_step():
    ranks.run(out_of_step, 3)
