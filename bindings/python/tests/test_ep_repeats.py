"""A combine that fails leaves all ranks at the same step, also if its handle has been combined before."""

import itertools
from typing import Any

import ep_reference as ref
import pytest
import ranks
import serry

pytestmark = pytest.mark.serry

EXPERTS, TOKENS = 12, 9


def repeated_combines(rank: int, form: str) -> None:
    buffer, b = serry.ep.Buffer(num_experts=EXPERTS), ref.batch(rank, tokens=TOKENS)
    layers = itertools.count()

    def dispatch() -> dict[str, Any]:
        if form == "normal":
            rows, *_, handle, _ = buffer.dispatch(b.x, topk_idx=b.ids, layer=next(layers))
        else:
            rows, _, handle, _, _ = buffer.low_latency_dispatch(b.x, b.ids, TOKENS, use_fp8=False, layer=next(layers))
        return {"x": rows, "handle": handle}

    def succeeds(arguments: dict[str, Any]) -> bool:
        try:
            if form == "normal":
                buffer.combine(**arguments)
            else:
                hook = buffer.low_latency_combine(topk_idx=b.ids, topk_weights=b.weights, return_recv_hook=form == "hook", **arguments)[2]
                if hook:
                    hook()
        except serry.ep.StepFailed:
            return False
        return True

    spent = dispatch()
    assert not succeeds(spent | {"x": None})
    mistakes = [{}, {"x": None}, {"handle": None}, {"handle": spent["handle"]}]
    for sequence in itertools.product(mistakes, repeat=3):
        good, outcomes = dispatch(), []
        for at_fault, mistake in enumerate(sequence):
            outcomes.append(succeeds(good | (mistake if rank == at_fault else {})))
        assert outcomes == [not any(sequence[: i + 1]) for i in range(3)], sequence
        out, handle = buffer.run(b.x, b.ids, b.weights, ref.experts_of(buffer.local_experts()), layer=next(layers))
        ref.equal(out, ref.combined(b)[0])
        assert handle.active_ranks == (0, 1, 2)


@pytest.mark.parametrize("form", ["normal", "low latency", "hook"])
def test_bad_input_in_any_combine_of_a_handle(form: str) -> None:
    ranks.run(repeated_combines, 3, form)
