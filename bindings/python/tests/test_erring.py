"""Layer numbers, the reasons of failed steps, interrupted ranks, and mismatches."""

import signal
import sys
import time
from typing import Any

import pytest
import ranks
import torch
import torch.distributed as dist

pytestmark = pytest.mark.serry

QUIET = {"SERRY_FR_DIR": "off"}


def batch() -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    return torch.ones(6, 8), torch.arange(6)[:, None], torch.ones(6, 1)


def reasons(rank: int) -> None:
    from serry.ep import Buffer, Reason, StepFailed

    def failure(call: Any, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        with pytest.raises(StepFailed) as raised:
            call(*args, **kwargs)
        return raised.value.reason, raised.value.field, raised.value.on_all_ranks

    buffer, (x, ids, weights) = Buffer(num_experts=6), batch()
    step, other_layer = (x, ids, weights, lambda rows, _: rows), (Reason.MISMATCH, "Layer", False)
    assert failure(buffer.run, *step, layer=rank) == other_layer
    assert failure(buffer.run, *step, layer=[0, None][rank]) == other_layer
    assert failure(buffer.dispatch, x, topk_idx=ids, layer=rank) == other_layer
    assert failure(buffer.low_latency_dispatch, x, ids, 6, layer=rank) == other_layer
    for bad in -1, 65535, "0":
        assert failure(buffer.run, *step, layer=bad if rank else 0) == (Reason.INPUT, None, False)
    assert failure(buffer.run, torch.ones(6, 1 + rank), *step[1:]) == (Reason.MISMATCH, "Hidden", False)
    assert failure(buffer.run, x, ids + rank, *step[2:]) == (Reason.INVALID_EXPERT, None, False)
    assert failure(buffer.run, *step[:3], lambda rows, _: None if rank else rows) == (Reason.FAILED, None, False)
    assert failure(buffer.run, *step[:3], lambda rows, _: None) == (Reason.FAILED, None, True)

    rows, *_, handle, _ = buffer.dispatch(x, topk_idx=ids, layer=65534)
    buffer.combine(rows, handle)
    rows, *_ = buffer.dispatch(x, handle, layer=65534 if rank else None)
    assert torch.equal(buffer.combine(rows, handle)[0], x)
    x.requires_grad_()
    outputs = [buffer.run(*step, layer=layer)[0] for layer in range(2)]
    assert failure(outputs[rank].sum().backward) == other_layer


def test_reasons_and_layers_without_a_majority() -> None:
    ranks.run(reasons, 2)


def interrupted(rank: int, folder: str, where: str, then: str) -> Any:
    """Rank 0 gets a signal while it waits for the others, which come when it has done what follows."""
    import serry

    store, group = dist.FileStore(f"{folder}/store", -1), dist.new_group()
    dist.new_group()
    buffer = serry.ep.Buffer(num_experts=6, replicas=2, on_failure="rerun", strict=True)

    def call() -> int:
        if where == "buffer":
            return len(buffer.run(*batch(), lambda rows, _: rows)[1].active_ranks)
        if where == "held":  # the adapter holds the next collective back, until it has copied the result of this one
            dist.all_reduce(torch.ones(4)[::2], group=group, async_op=True)
        count = torch.ones(1)
        dist.all_reduce(count, group=None if where == "world" else group)
        return int(count)

    def handler(*_: Any) -> None:
        if then == "destroys in the handler":
            dist.destroy_process_group()
        sys.exit(0)

    dist.barrier()
    store.set(f"ready{rank}", "")
    if rank:
        store.wait(["done"])
        try:
            call()  # it may still have the contribution of rank 0
            return call()
        except dist.DistBackendError as error:
            return "failed" if "interrupted" in str(error) else str(error)
        finally:
            store.set(f"over{rank}", "")
    store.wait(["ready1", "ready2"])
    signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, 1)
    with pytest.raises(SystemExit):
        call()
    if then == "carries on":
        with pytest.raises(dist.DistBackendError):
            call()
    elif then == "destroys all":
        dist.destroy_process_group()
    elif then == "destroys it" and where == "buffer":
        buffer.destroy()
    elif then == "destroys it":
        dist.destroy_process_group(group)
    store.set("done", "")
    store.wait(["over1", "over2"])
    return None


@pytest.mark.parametrize(
    ("where", "then"),
    [
        ("subgroup", "destroys all"),
        ("subgroup", "destroys in the handler"),
        ("buffer", "carries on"),
        ranks.long("subgroup", "destroys it"),
        ranks.long("subgroup", "carries on"),
        *(ranks.long("world", then) for then in ("destroys all", "destroys in the handler")),
        *(ranks.long("held", then) for then in ("destroys all", "destroys in the handler", "carries on")),
        *(ranks.long("buffer", then) for then in ("destroys all", "destroys in the handler", "destroys it")),
    ],
)
def test_an_interrupted_rank(where: str, then: str, tmp_path: Any) -> None:
    env = QUIET | {"SERRY_ON_FAILURE": "continue"}
    _, *others = ranks.run(interrupted, 3, str(tmp_path), where, then, env=env, group_timeout=600)
    assert others == ["failed" if then == "carries on" else 2] * 2


def mismatched(rank: int) -> None:
    import serry

    dist.barrier()
    time.sleep(0.3 * (rank == 2))  # so that it comes when the others have noticed, and are leaving
    with pytest.raises(dist.DistBackendError):
        dist.all_reduce(torch.ones(1 + (rank == 1)))
    assert serry.failure().code == serry.errors.Code.MISMATCH


def test_a_mismatch_in_the_world_fails_on_all() -> None:
    ranks.run(mismatched, 3, env=QUIET | {"SERRY_ON_FAILURE": "continue"})


def stopped_in_the_experts(rank: int) -> Any:
    import serry
    from serry.transformers._retry import Retrying

    def handler(*_: Any) -> None:
        raise InterruptedError

    def experts(rows: torch.Tensor, _: Any) -> torch.Tensor:
        if signals:
            signal.raise_signal(signals.pop())
        return rows

    signal.signal(signal.SIGUSR1, handler)
    signals = [] if rank else [signal.SIGUSR1]
    buffer = serry.ep.Buffer(num_experts=6, replicas=2, on_failure="rerun", strict=True)
    try:
        return buffer.run(*batch(), Retrying(experts))[1].active_ranks
    except InterruptedError:
        return "stopped"
    finally:
        buffer.destroy()


def test_a_handlers_own_exception_is_no_error_of_the_experts() -> None:
    assert ranks.run(stopped_in_the_experts, 3) == ["stopped", (1, 2), (1, 2)]
