"""Threads may take turns on a buffer, but none may enter it while another is in a call."""

from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait

import ep_reference as ref
import pytest
import ranks
import serry
import torch
import torch.distributed as dist

pytestmark = pytest.mark.serry

EXPERTS, TOKENS = 12, 9


def two_threads(rank: int) -> None:
    buffer, b = serry.ep.Buffer(num_experts=EXPERTS), ref.batch(rank, tokens=TOKENS)
    experts, other = ref.experts_of(buffer.local_experts()), ThreadPoolExecutor(1)
    rows, *_, handle, _ = buffer.dispatch(b.x, topk_idx=b.ids)
    other.submit(buffer.combine, rows, handle).result()
    calls = [
        lambda: buffer.run(b.x, b.ids, b.weights, experts),
        lambda: buffer.dispatch(b.x, topk_idx=b.ids),
        lambda: buffer.dispatch(None),
        lambda: buffer.low_latency_dispatch(b.x, b.ids, TOKENS, return_recv_hook=True),
        lambda: buffer.combine(rows, handle),
        buffer.synchronize,
    ]

    def disturbed_experts(rows: torch.Tensor, counts: list[int]) -> torch.Tensor:
        for call in calls if rank == 0 else ():
            with pytest.raises(RuntimeError, match="another thread"):
                other.submit(call).result(30)
        return experts(rows, counts)

    ref.equal(buffer.run(b.x, b.ids, b.weights, disturbed_experts)[0], ref.combined(b)[0])

    # Both threads of rank 0 dispatch. The first one waits in its call, because rank 1 joins only after the second was refused.
    if rank == 0:
        pool = ThreadPoolExecutor(2)
        (refused,), (waiting,) = wait([pool.submit(calls[1]) for _ in range(2)], 30, FIRST_COMPLETED)
        assert "another thread" in str(refused.exception())
    dist.barrier()
    rows, *_, handle, _ = waiting.result() if rank == 0 else calls[1]()
    buffer.combine(rows, handle)


def test_a_second_thread_is_refused_and_disturbs_no_step() -> None:
    ranks.run(two_threads, 2)
