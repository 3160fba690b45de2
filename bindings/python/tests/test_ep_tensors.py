"""Any tensor is read rightly, or fails the step on all ranks."""

from collections.abc import Callable
from typing import Any

import ep_reference as ref
import pytest
import ranks
import serry
import torch
import torch.distributed as dist
from test_gpu import run  # noqa: F401
from test_gpu_lane_outputs import Layer
from test_gpu_lanes import ON
from torch.autograd import forward_ad
from torch.distributed import _functional_collectives as functional

pytestmark = pytest.mark.serry

EXPERTS, TOKENS = 12, 9
Change = Callable[[torch.Tensor], torch.Tensor]


class Wrapper(torch.Tensor):
    """Has no memory of its own, and stays a Wrapper in all operators, as a DTensor does."""

    @staticmethod
    def __new__(cls, inner: torch.Tensor) -> Any:
        made = torch.Tensor._make_wrapper_subclass(cls, inner.shape, dtype=inner.dtype, device=inner.device)
        made.inner = inner
        return made

    @classmethod
    def __torch_dispatch__(cls, operator: Any, _: Any, arguments: Any = (), named: Any = None) -> Any:
        return cls(operator(*(a.inner if isinstance(a, cls) else a for a in arguments), **named or {}))


class Broken(Wrapper):
    @classmethod
    def __torch_dispatch__(cls, *_: Any) -> Any:
        raise NotImplementedError


def freed(t: torch.Tensor) -> torch.Tensor:
    t = t.clone()
    t.untyped_storage().resize_(0)
    return t


READ: list[Change] = [functional.AsyncCollectiveTensor, lambda t: torch._neg_view(-t), lambda t: torch.nn.Parameter(t, False)]
REFUSED: list[Change] = [Wrapper, Broken, freed, lambda t: torch.nested.nested_tensor(list(t))]


def step(buffer: Any, b: ref.Batch, form: str, changed: str, change: Change) -> torch.Tensor:
    def given(name: str, t: torch.Tensor) -> torch.Tensor:
        return change(t) if name == changed else t

    x, ids, weights = given("x", b.x), given("ids", b.ids), given("weights", b.weights)
    if form == "run":
        return buffer.run(x, ids, weights, lambda rows, _: given("results", rows))[0]
    rows, _, row_weights, _, handle, _ = buffer.dispatch(x, topk_idx=ids, topk_weights=weights)
    results = given("results", rows * row_weights.sum(1, keepdim=True).to(rows.dtype))
    return buffer.combine(results, handle, bias=given("bias", b.x))[0]


def kinds_of_tensors(rank: int) -> None:
    buffer, b = serry.ep.Buffer(num_experts=EXPERTS), ref.batch(rank, tokens=TOKENS)
    for form, names in ("run", ["x", "ids", "weights", "results"]), ("dispatch", ["x", "ids", "weights", "results", "bias"]):
        want = step(buffer, b, form, "", torch.clone)
        for name in names:
            changed = name if rank == 1 else ""
            for change in REFUSED:
                with pytest.raises(serry.ep.StepFailed, match="rank 1"):
                    step(buffer, b, form, changed, change)
            for change in READ:
                ref.equal(step(buffer, b, form, changed, change), want)
    with forward_ad.dual_level(), pytest.raises(serry.ep.StepFailed, match="tangent"):
        step(buffer, b, "run", "x" if rank == 1 else "", lambda t: forward_ad.make_dual(t, t.clone()))

    same = ref.batch(0, tokens=TOKENS)
    pending = step(buffer, same, "dispatch", "bias", lambda t: functional.all_reduce(t, "max", dist.group.WORLD))
    ref.equal(pending, step(buffer, same, "dispatch", "", torch.clone))


def test_kinds_of_tensors() -> None:
    ranks.run(kinds_of_tensors, 2)


def kinds_of_gradients(rank: int) -> None:
    buffer, b = serry.ep.Buffer(num_experts=EXPERTS), ref.batch(rank, tokens=TOKENS, dtype=torch.float32)

    def gradient(form: str, change: Change) -> torch.Tensor:
        leaf = ref.Batch(b.x.clone().requires_grad_(), b.ids, b.weights)
        step(buffer, leaf, form, "", torch.clone).backward(change(b.x) if rank == 1 else b.x)
        return leaf.x.grad

    for form in "run", "dispatch":
        want = gradient(form, torch.clone)
        for change in READ:
            ref.equal(gradient(form, change).clone(), want)
    with pytest.raises(serry.ep.StepFailed, match="the gradient must be a plain tensor"):
        gradient("run", Wrapper)


def test_kinds_of_gradients() -> None:
    ranks.run(kinds_of_gradients, 2)


def out_under_autograd(rank: int) -> None:
    buffer, b = serry.ep.Buffer(num_experts=EXPERTS), ref.batch(rank, tokens=TOKENS)

    def combine(x: torch.Tensor, out: torch.Tensor) -> None:
        rows, _, handle, _, _ = buffer.low_latency_dispatch(x, b.ids, TOKENS, use_fp8=False)
        buffer.low_latency_combine(rows, b.ids, b.weights, handle, out=out if rank == 1 else None)

    out = torch.zeros_like(b.x)
    with pytest.raises(serry.ep.StepFailed, match="out has no gradient"):
        combine(b.x.clone().requires_grad_(), out)
    with pytest.raises(serry.ep.StepFailed, match="out is written in place"):
        combine(b.x, out.clone().requires_grad_())
    with pytest.raises(serry.ep.StepFailed, match="out must be .* a plain tensor"):
        combine(b.x, functional.AsyncCollectiveTensor(out))
    product = out * torch.ones_like(out, requires_grad=True)  # its backward pass needs the present values of out
    combine(b.x, out)
    if rank == 1:
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            product.sum().backward()


def test_out_under_autograd() -> None:
    ranks.run(out_under_autograd, 2)


def in_kernels(rank: int, device: torch.device) -> None:
    layer = Layer(device)
    layer.next_batch()
    layer.x, layer.ids, layer.weights = map(functional.AsyncCollectiveTensor, (layer.x, layer.ids, layer.weights))
    rows, _, handle, _, _ = layer.dispatch()
    out = torch.empty(layer.want.shape, dtype=rows.dtype, device=device)
    layer.combine(rows, handle, out=out)
    assert type(handle).__name__ == "LaneHandle" and out._version == 1 and out.cpu().equal(layer.want)
    rows, _, handle, _, _ = layer.dispatch()
    layer.weights = Wrapper(layer.weights.elem)
    with pytest.raises(ValueError, match="topk_weights must be a plain tensor"):
        layer.combine(rows, handle)


@pytest.mark.gpu
def test_steps_in_kernels(run: Any) -> None:  # noqa: F811
    run(in_kernels, 1, env=ON)
