"""A step runs little Python, and what it leaves for later is still its own when it is read."""

import os
import signal

import ep_reference as ref
import pytest
import ranks
import serry
import torch
import torch.distributed as dist

E, N = 12, 16


def low_latency(buffer, b, hooks):
    y = torch.zeros(E // buffer.group_size, buffer.group_size * N, b.x.shape[1], dtype=b.x.dtype)

    def step():
        _, _, handle, _, hook = buffer.low_latency_dispatch(b.x, b.ids, N, E, return_recv_hook=hooks)
        if hooks:
            hook()
        hook = buffer.low_latency_combine(y, b.ids, b.weights, handle, return_recv_hook=hooks)[2]
        if hooks:
            hook()

    return step


def calls(rank):
    import deep_ep

    b, ours, theirs = ref.batch(rank, 1), serry.ep.Buffer(num_experts=E), deep_ep.Buffer(dist.group.WORLD)
    steps = [(15, lambda: ours.run(b.x, b.ids, b.weights, lambda rows, _: rows))]
    steps += [(most, low_latency(buffer, b, hooks)) for most, buffer in ((15, ours), (40, theirs)) for hooks in (False, True)]
    for most, step in steps:
        assert 0 < len(names := ref.python_calls(step)) <= most, names
        print("Python calls:", len(names))


def test_a_step_makes_few_python_calls():
    ranks.run(calls, 2)


def origins(handle):
    native = handle.native
    return [*handle[:2], native.source_rank, native.source_token, native.topk_idx]


def reads_late(rank):
    import deep_ep

    buffer, b = deep_ep.Buffer(dist.group.WORLD, enable_shrink=True), ref.batch(rank, 1)
    with torch.inference_mode():
        early, late, last = (buffer.low_latency_dispatch(b.x, b.ids, N, E)[2] for _ in range(3))
    want = origins(early)
    for number in range(2, 12):
        if rank == 2 and number == 6:
            os.kill(os.getpid(), signal.SIGKILL)
        low_latency(buffer, ref.batch(rank, number), False)()
    assert 2 in want[2] and buffer.active_ranks() == (0, 1)
    assert all(map(torch.equal, origins(late), want))
    buffer.destroy()
    assert all(map(torch.equal, origins(last), want))


def test_origins_outlast_later_steps_a_loss_and_the_buffer():
    ranks.run(reads_late, 3, dead=[2], env={"SERRY_FR_DIR": "off"})


def bad_handles_after_skipped_combines(rank):
    buffer, b = serry.ep.Buffer(num_experts=E), ref.batch(rank, 1)
    for skips, at_fault in (1, 0), (0, 0), (1, 0), (0, 1), (2, 1), (1, 0):
        for _ in range(skips + 1):
            rows, *_, handle, _ = buffer.dispatch(b.x, topk_idx=b.ids)
        with pytest.raises(serry.ep.StepFailed):
            buffer.combine(rows, None if rank == at_fault else handle)
    return buffer.run(b.x, b.ids, b.weights, lambda rows, _: rows)[1].active_ranks


def test_no_rank_waits_after_a_second_bad_handle():
    assert ranks.run(bad_handles_after_skipped_combines, 3) == [(0, 1, 2)] * 3
