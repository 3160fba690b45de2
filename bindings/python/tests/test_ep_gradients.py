"""Expert buffers in training, and on groups that stop."""

import gc
import os
import warnings
from unittest import mock

import pytest
import ranks
import serry
import torch
import torch.distributed as dist
from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh
from torch.multiprocessing.reductions import StorageWeakRef

pytestmark = pytest.mark.serry


def problem(size):
    """Returns the weights of 4 experts with their whole gradient, and each rank's tokens and choices."""
    torch.manual_seed(0)
    whole, xs, ids = torch.randn(4, 8, 8, requires_grad=True), torch.randn(size, 16, 8), torch.rand(size, 16, 4).topk(2).indices
    torch.einsum("rth,rtkhi->rti", xs, whole[ids]).square().sum().backward()
    return whole, xs, ids


def backward(buffer, weights, x, ids):
    def experts(rows, counts):
        return torch.cat([rows[:0], *(part @ w for w, part in zip(weights, rows.split(counts), strict=True))])

    buffer.run(x, ids, torch.ones(ids.shape), experts)[0].square().sum().backward()


def reduces(rank, placement):
    whole, xs, ids = problem(3)
    buffer = serry.ep.Buffer(num_experts=4, replicas=1 if placement else 3, placement=placement)
    local = buffer.local_experts()
    stacked = whole.detach()[local].requires_grad_()
    modules = torch.nn.ModuleList(torch.nn.ParameterList([whole.detach()[e].clone()]) for e in local)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for parameters, weights in ([stacked], stacked), (modules, [module[0] for module in modules]):
            backward(buffer, weights, xs[rank], ids[rank])
            buffer.reduce_gradients(parameters)
        torch.optim.SGD([stacked], 0).step()
    torch.testing.assert_close(stacked.grad, whole.grad[local], rtol=1e-4, atol=1e-3)
    assert all(torch.equal(module[0].grad, row) for module, row in zip(modules, stacked.grad, strict=True))
    with pytest.raises(serry.ep.StepFailed, match="bad input on group rank 1"):
        buffer.reduce_gradients([stacked[:1] if rank == 1 else stacked])
    return dict(zip(local, stacked.grad.tolist(), strict=True))


@pytest.mark.parametrize("placement", [None, [[0, 1, 2], [1, 2, 3], [-1, -1, -1]]])
def test_each_replica_gets_the_whole_gradient(placement):
    results = ranks.run(reduces, 3, placement)
    assert all(result[e] == other[e] for result in results for other in results for e in result.keys() & other.keys())


def forgets(rank):
    whole, xs, ids = problem(2)
    for replicas, end in (1, "step"), (2, "step"), (2, "destroy"):
        buffer = serry.ep.Buffer(num_experts=4, replicas=replicas)
        weights = whole.detach()[buffer.local_experts()].requires_grad_()
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            for _ in range(2):
                backward(buffer, weights, xs[rank], ids[rank])
            dist.barrier()
            torch.optim.SGD([weights], 0).step() if end == "step" else buffer.destroy()
        assert sum("reduce_gradients" in str(warning.message) for warning in said) == replicas - 1


def test_a_program_that_does_not_reduce_is_warned():
    ranks.run(forgets, 2)


def loses_gradients(rank, moment):
    whole, xs, ids = problem(3)
    buffer = serry.ep.Buffer(num_experts=4, replicas=2, on_failure="rerun")
    weights, x = whole.detach()[buffer.local_experts()].requires_grad_(), xs[rank].requires_grad_()

    def lose(*_):
        ranks.die_last(2)
        while dist.barrier(async_op=True).lost != (2,):
            pass

    with pytest.raises(serry.RankLost) as caught:
        if moment == "backward":
            out, _ = buffer.run(x, ids[rank], torch.ones(16, 2), lambda rows, _: 2 * rows)
            lose()
            out.sum().backward()
        else:
            backward(buffer, weights, x, ids[rank])
            lose()
            buffer.reduce_gradients([weights])
    assert caught.value.ranks == (2,) == serry.failure().ranks
    weights.grad = None
    backward(buffer, weights, x, ids[rank])
    buffer.reduce_gradients([weights])
    torch.testing.assert_close(weights.grad, (problem_without_rank_2(whole, xs, ids))[buffer.local_experts()], rtol=1e-4, atol=1e-3)


def problem_without_rank_2(whole, xs, ids):
    return torch.autograd.grad(torch.einsum("rth,rtkhi->rti", xs[:2].detach(), whole[ids[:2]]).square().sum(), whole)[0]


@pytest.mark.parametrize("moment", ["backward", "reduction"])
def test_a_loss_after_the_forward_pass_raises(moment):
    ranks.run(loses_gradients, 3, moment, dead=[2], env={"SERRY_ON_FAILURE": "continue"})


def has_no_rows(rank):
    buffer, x, ids, ones = serry.ep.Buffer(num_experts=2), torch.ones(4, 8), torch.zeros(4, 1, dtype=torch.long), torch.ones(4, 1)

    def run(expert):
        return buffer.run(x, ids, ones, lambda rows, _: expert(rows))[0]

    def normal(expert):
        rows, _, _, _, handle, _ = buffer.dispatch(x, topk_idx=ids)
        return buffer.combine(expert(rows), handle)[0]

    def low_latency(expert, hook=False):
        rows, _, handle, _, _ = buffer.low_latency_dispatch(x, ids, 4, use_fp8=False)
        out, _, wait = buffer.low_latency_combine(expert(rows), ids, ones, handle, return_recv_hook=hook)
        if hook:
            wait()
        return out

    for form in run, normal, low_latency, lambda expert: low_latency(expert, hook=True):
        weight = torch.eye(8, requires_grad=True)
        form(lambda rows, weight=weight: torch.zeros_like(rows) if rank else rows @ weight).sum().backward()
        assert weight.grad is None if rank else weight.grad.eq(8).all()
        assert not form(torch.clone).requires_grad


def test_a_rank_without_rows_takes_part_in_the_backward_pass():
    ranks.run(has_no_rows, 2)


def steps_after_a_loss(rank, why):
    """Returns, for each interface, whether a step has returned without an expert."""
    import deep_ep
    import mooncake.ep

    group = dist.group.WORLD
    x, ids, ones = torch.ones(4, 128, dtype=torch.bfloat16), torch.arange(4)[:, None], torch.ones(4, 1)

    def ours(buffer):
        return buffer.run(x, ids, ones, lambda rows, _: rows)[0]

    def legacy(buffer):
        rows, _, _, _, handle, _ = buffer.dispatch(x, None, *buffer.get_dispatch_layout(ids, 4)[:2], None, torch.ones(4).int(), ids, ones)
        return buffer.combine(rows, handle)[0]

    def elastic(buffer):
        rows, _, _, handle, _ = buffer.dispatch(x, ids, ones, num_experts=4, num_max_tokens_per_rank=4)
        return buffer.combine(rows, handle)[0]

    steps = {
        "fail": (ours, serry.ep.Buffer(num_experts=4)),
        "rerun": (ours, serry.ep.Buffer(num_experts=4, on_failure="rerun")),
        "deep_ep": (legacy, deep_ep.Buffer(group)),
        "deep_ep.ElasticBuffer": (elastic, deep_ep.ElasticBuffer(group)),
        "mooncake.ElasticBuffer": (elastic, mooncake.ep.ElasticBuffer(group)),
        "drop": (ours, serry.ep.Buffer(num_experts=4, on_failure="drop")),
        "not strict": (ours, serry.ep.Buffer(num_experts=4, strict=False)),
    }
    assert all(torch.equal(step(buffer), x) for step, buffer in steps.values())
    if why == "sharded":
        distribute_tensor(torch.ones(2), init_device_mesh("cpu", (2,)), [Shard(0)])
    dist.barrier()
    if rank == 1:
        os._exit(0)
    incomplete = set()
    for name, (step, buffer) in [*steps.items()] * 3:
        try:
            assert not torch.equal(step(buffer), x)
            incomplete.add(name)
        except (serry.RankLost, serry.ep.StepFailed):
            pass
    return incomplete == steps.keys() or sorted(incomplete)


@pytest.mark.parametrize(("backend", "why"), [("serry", "stop"), ("serry", "sharded"), ("gloo", "stop"), ("serry", "default")])
def test_no_step_lacks_an_expert_on_a_group_that_stops(backend, why):
    env = {"SERRY_ON_FAILURE": "stop"} if why == "stop" else {}
    assert ranks.run(steps_after_a_loss, 2, why, backend=backend, dead=[1], env=env)[0] == (why == "default" or ["drop", "not strict"])


def compiled(rank):
    buffer = serry.ep.Buffer(num_experts=2)

    @torch.compile(backend="aot_eager")
    def layer(x, ids):
        return buffer.run(x + 1, ids, torch.ones(ids.shape), lambda rows, _: 2 * rows)[0] - 2

    for tokens in range(1, 13):
        x = torch.randn(tokens + rank, 8)
        torch.testing.assert_close(layer(x, torch.randint(2, (len(x), 1))), 2 * x)


@pytest.mark.long
def test_torch_compile_with_changing_numbers_of_tokens():
    ranks.run(compiled, 2, timeout=300)


def frees_tensors(rank):
    gc.disable()
    buffer, ids, ones = serry.ep.Buffer(num_experts=2), torch.arange(4)[:, None] % 2, torch.ones(4, 1)

    def trains(x):
        with mock.patch.object(serry.ep._channel, "exception", side_effect=AssertionError):
            buffer.run(x, ids, ones, lambda rows, _: 2 * rows)[0].sum().backward()

    def never_combines(x):
        buffer.low_latency_dispatch(x, ids, 4, 2, use_fp8=False)
        buffer.synchronize()

    def fails(x):
        buffer.run(x, ids, ones, lambda rows, _: rows[rank:])

    def loses_a_rank(x):
        buffer.run(x, ids, ones, lambda rows, _: ranks.die_last(1) or rows)

    for use in trains, never_combines, fails, loses_a_rank:
        x, raised = torch.ones(4, 8, requires_grad=True), False
        memory = StorageWeakRef(x.untyped_storage())
        try:
            use(x)
        except dist.DistBackendError:
            raised = True
        del x
        assert memory.expired() and raised == (use in (fails, loses_a_rank)), use.__name__


def test_tensors_are_freed_without_the_collector():
    ranks.run(frees_tensors, 2, dead=[1])
