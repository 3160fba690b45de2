"""serry.transformers: a source's results have the same bits, whoever else sends rows and whichever replica computes them."""

import random

import pytest
import ranks
import serry
import torch
from serry.transformers import _exact, _layer
from serry.transformers._retry import Retrying
from test_transformers import HOW, die_in

pytestmark = pytest.mark.serry

WIDE = {"hidden_size": 200, "moe_intermediate_size": 260, "num_experts_per_tok": 3}
"""At this size, a matrix product in float32 sums in an order that depends on its rows."""


def sensitive(rows):
    """An expert whose results show the shape and the alignment of its call."""
    return rows + 1000 * len(rows) + 0.25 * (rows.data_ptr() % 64 > 0)


def results_by_source(parts):
    counts = [len(part) for part in parts]
    return torch.cat(_exact.by_source(sensitive, torch.cat(parts), counts)).split(counts)


@pytest.mark.parametrize("size", [2, 8, 16, 128])
def test_no_call_depends_on_another_source(size):
    chance = random.Random(size)
    for _ in range(50):
        sizes = chance.choice([[0, 1], [0, 1, 2, 7, 8, 40], [9, 17]])
        parts = [torch.randint(99, (chance.choice(sizes), 3)).float() for _ in range(size - 1)] + [torch.ones(1, 3)]
        chance.shuffle(parts)
        kept = chance.choice([rank for rank in range(size) if len(parts[rank])])
        others = [part if rank == kept or chance.random() < 0.5 else part[:0] for rank, part in enumerate(parts)]
        whole = results_by_source(parts)[kept]
        assert torch.equal(whole % 1000, parts[kept])
        assert torch.equal(results_by_source(others)[kept], whole)


@pytest.mark.parametrize(
    ("device", "bit_identical", "warnings"), [("meta", True, 1), ("meta", False, 0), ("cpu", True, 0)]
)
def test_a_device_without_identical_bits_gets_one_warning(device, bit_identical, warnings, caplog):
    import moe_models

    model = moe_models.make("mixtral")
    model.set_experts_implementation("batched_mm")  # the meta device cannot run the others
    _layer._warn_of_changing_bits.cache_clear()
    for layer in _layer.layers_of(model.to(device)):
        rows = torch.ones((layer.experts, model.config.hidden_size), device=device)
        with torch.no_grad():
            assert layer.compute(0, bit_identical, rows, [[1]] * layer.experts).shape == rows.shape
    assert caplog.text.count("bit_identical has no effect") == warnings


@pytest.mark.parametrize(("counts", "calls"), [([1, 0, 3], [1, 3]), ([1] * 20 + [0] * 107 + [50], [16, 16, 50])])
def test_only_large_groups_pad(counts, calls):
    seen = []
    _exact.by_source(lambda rows: seen.append(len(rows)) or rows, torch.ones(sum(counts), 2), counts)
    assert seen == calls


def scratching(fails, attempts):
    """Returns experts that use their rows as scratch memory before they fail."""

    def compute(rows, counts):
        attempts.append(len(rows))
        sizes = [n for by_rank in counts for n in by_rank]
        results = torch.cat([part + 1000 * len(part) for part in rows.split(sizes)])
        rows.zero_()
        if fails(len(rows), len(attempts)):
            raise MemoryError
        return results

    return compute


@pytest.mark.parametrize(
    ("fails", "cuts"),
    [
        (lambda _, attempt: attempt == 1, False),
        (lambda rows, _: rows > 9, False),
        (lambda rows, _: rows > 8, True),
        (lambda rows, _: rows > 1, True),
    ],
)
@pytest.mark.parametrize("counts", [[[9]], [[2, 0, 9], [0, 0, 0], [1, 5, 3]]])
def test_retries_get_fresh_rows_and_whole_parts(counts, fails, cuts, caplog):
    rows = torch.arange(1.0, 1 + sum(map(sum, counts)))[:, None]
    want, attempts = scratching(lambda *_: False, [])(rows.clone(), counts), []
    got = Retrying(scratching(fails, attempts))(rows, counts)
    assert torch.equal(got % 1000, rows) and torch.equal(got, want) != cuts
    assert ("last bits may differ" in caplog.text) == cuts
    assert len(attempts) <= len(rows) + 12


def test_retries_end():
    attempts = []
    with pytest.raises(MemoryError):
        Retrying(scratching(lambda *_: True, attempts))(torch.ones(1024, 1), [[4] * 128] * 2)
    assert len(attempts) <= 12


def logits(model, rank):
    import moe_models

    with torch.no_grad():
        return torch.cat([model(moe_models.tokens(rank, 1, n)).logits[0] for n in (1, 1 + 3 * rank % 23)])


def count_rows(experts):
    """Returns a list that gets the number of rows of each call of this rank's experts."""
    counted = []
    for layer in experts._state.layers:
        layer.compute = lambda *args, compute=layer.compute: counted.append(len(args[2])) or compute(*args)
    return counted


def shares_one_prompt(rank):
    import moe_models

    model = moe_models.make("qwen3_moe", **WIDE | {"num_experts_per_tok": 4})
    experts = serry.transformers.parallelize(model)
    counted = count_rows(experts)
    with experts.serving():
        alone = moe_models.generate(model, 0, 8)[1] if rank == 0 else None
    rows = sum(counted)
    with experts.serving():  # beside another prompt, other replicas are chosen
        beside = moe_models.generate(model, 4 * rank, 8)[1]
    assert rank == 1 or torch.equal(alone, beside)
    return rows


def test_a_rank_without_a_prompt_computes_half():
    rows = ranks.run(shares_one_prompt, 2, **HOW)
    assert sum(rows) == 2 * 4 * (3 + 7) and min(rows) >= 0.45 * sum(rows)


def keeps_its_bits(rank, size, dtype, options):
    """Each rank runs alone first. Then all run together, and two die."""
    import moe_models

    model = moe_models.make("qwen3_moe", **WIDE | options).to(dtype)
    experts = serry.transformers.parallelize(model, replicas=3)
    with torch.autocast("cpu", enabled=rank == 1):  # a replica must not apply its own to the others' rows
        for turn in range(size):
            with experts.serving():
                if turn == rank:
                    alone = logits(model, rank)
        if rank in (0, 2):
            die_in(experts._state.layers[rank // 2], 3 + rank)
        with experts.serving():
            while len(experts.ranks) > size - 2:
                assert torch.equal(logits(model, rank), alone)
            assert torch.equal(logits(model, rank), alone)


@pytest.mark.parametrize(
    ("size", "dtype", "options"),
    [
        (5, torch.float32, {}),
        ranks.long(5, torch.bfloat16, {}),
        ranks.long(5, torch.float32, {"hidden_size": 202, "moe_intermediate_size": 259}),
        ranks.long(5, torch.float32, {"experts_implementation": "eager"}),
        *(ranks.long(17, dtype, {"num_hidden_layers": 4}) for dtype in (torch.float32, torch.bfloat16)),
    ],
)
def test_other_sources_and_losses_change_no_bit(size, dtype, options):
    ranks.run(keeps_its_bits, size, size, dtype, options, dead=[0, 2], **HOW)


def has_its_own_forward(rank):
    import moe_models

    model = moe_models.make("qwen3_moe")
    plain = type(model.model.layers[0].mlp.experts)

    class Doubling(plain):
        def forward(self, x, ids, weights):
            return 2 * super().forward(x, ids, weights)

    for layer in model.model.layers:
        layer.mlp.experts.__class__ = Doubling
    want = logits(model, rank)
    serry.transformers.parallelize(model)
    torch.testing.assert_close(logits(model, rank), want)


def test_a_forward_of_the_program_is_used():
    ranks.run(has_its_own_forward, 2, **HOW)


def runs_by_source(rank):
    torch.manual_seed(rank)
    buffer, seen = serry.ep.Buffer(num_experts=4, replicas=2, on_failure="rerun"), []
    x, ids = torch.full((3 * rank, 1), float(rank)), torch.rand(3 * rank, 4).topk(2).indices

    def experts(rows, counts):
        seen[:] = counts
        sources = [source for by_rank in counts for source, n in enumerate(by_rank) for _ in range(n)]
        assert rows[:, 0].tolist() == sources and {len(by_rank) for by_rank in counts} == {3}
        return rows

    def run(owners):
        out, _ = buffer.run(x, ids, torch.ones(ids.shape), experts, by_source=True, owners=owners)
        assert torch.equal(out, 2 * x)
        return {e for e, by_rank in zip(buffer.local_experts(), seen, strict=True) if any(by_rank)}

    everywhere = [None] * 3
    torch.distributed.all_gather_object(everywhere, buffer.local_experts())
    last = [max(r for r in range(3) if e in everywhere[r]) for e in range(4)]
    assert run(last) == run(torch.tensor(last)) == {e for e in range(4) if last[e] == rank}
    stranger = next(r for r in range(3) if 0 not in everywhere[r])
    for bad in last[1:], [stranger, *last[1:]], [0.5] * 4, 3, [1 << 40] * 4:
        with pytest.raises(serry.ep.StepFailed, match="owners"):
            run(bad if rank == 1 else None)
    ranks.die_last(2)
    run(last)


def test_run_counts_by_source_and_takes_owners():
    ranks.run(runs_by_source, 3, dead=[2])
