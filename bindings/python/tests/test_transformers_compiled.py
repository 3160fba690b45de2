"""A parallelized model under torch.compile: one graph, which outlasts a kill and a replacement."""

import pathlib

import pytest
import ranks
import serry
import torch
from test_transformers import HOW, die_in

pytestmark = pytest.mark.serry


def through_a_replacement(rank, kind, backend, folder):
    import moe_models

    model, replacement = moe_models.make(kind).bfloat16().eval(), serry.joined().replacement
    if replacement:  # it must get the weights of the others before its graph reads them
        model.lm_head.weight.data.zero_()
    experts, prompt = serry.transformers.parallelize(model), torch.arange(1 + rank, 9 + rank)[None]
    whole = model if backend == "inductor" else lambda *args, **kwargs: model(*args, **kwargs)  # which traces the model's hooks too
    compiled, saved = torch.compile(whole, fullgraph=True, backend=backend), pathlib.Path(folder, f"logits{rank}")

    @torch.no_grad()
    def logits():
        return compiled(prompt, use_cache=False).logits

    first = logits()
    if not replacement:
        with torch.no_grad():
            torch.testing.assert_close(first, model(prompt, use_cache=False).logits, atol=0.1, rtol=0.1)
        torch.save(first, saved)
    assert torch.equal(first, torch.load(saved))
    with torch._dynamo.config.patch(error_on_recompile=True), experts.serving():
        if rank == 0 and not replacement:
            die_in(experts._state.layers[1], 1)
        while not replacement and experts.ranks != (1, 2):
            assert torch.equal(logits(), first)
        pathlib.Path(folder, f"repaired{rank}").touch()
        while experts.ranks != (0, 1, 2):
            assert torch.equal(logits(), first)
        assert torch.equal(logits(), first)
    return torch._dynamo.utils.counters["stats"]["unique_graphs"]


@pytest.mark.parametrize(
    ("kind", "backend"), [("qwen3_moe", "aot_eager"), ranks.long("qwen3_moe", "inductor"), ranks.long("gpt_oss", "eager")]
)
def test_one_graph_through_a_kill_and_a_replacement(kind, backend, tmp_path):
    arguments = kind, backend, str(tmp_path)
    with ranks.Ranks(through_a_replacement, 3, *arguments, **HOW | {"timeout": 900, "group_timeout": 600}) as r:
        r.until(lambda: len(list(tmp_path.glob("repaired*"))) == 2, dead=[0])
        r.add(through_a_replacement, 0, *arguments, SERRY_REJOIN="1")
        assert r.results(dead=[0]) == [None, 1, 1, 1]


def layer_by_layer(rank):
    import moe_models

    model, prompt = moe_models.make("qwen3_moe").eval(), torch.arange(1, 9)[None]
    serry.transformers.parallelize(model)
    with torch.no_grad(), torch.autocast("cpu", torch.bfloat16):
        wanted = model(prompt, use_cache=False).logits
        for layer in model.model.layers:
            layer.mlp.compile(fullgraph=True, backend="aot_eager")
        with torch._dynamo.config.patch(error_on_recompile=True):
            assert torch.equal(model(prompt, use_cache=False).logits, wanted)
    return torch._dynamo.utils.counters["stats"]["unique_graphs"]


def test_the_layers_share_a_graph_and_keep_their_autocast():
    assert ranks.run(layer_by_layer, 2, **HOW) == [1, 1]


def trains(rank):
    import moe_models

    model, prompt, gradients = moe_models.make("qwen3_moe"), torch.arange(1, 9)[None], []
    experts, optimizer = serry.transformers.parallelize(model), torch.optim.SGD(model.parameters(), lr=0)
    for forward in model, torch.compile(model, backend="eager"):
        experts.next_step(optimizer)
        forward(prompt, labels=prompt, use_cache=False).loss.backward()
        experts.reduce_gradients()
        gradients.append([p.grad.clone() for p in model.parameters()])
        optimizer.step()
    torch.testing.assert_close(*gradients)


@pytest.mark.long
def test_training_breaks_the_graph_and_is_right():
    ranks.run(trains, 2, **HOW)
