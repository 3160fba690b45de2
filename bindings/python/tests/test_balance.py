"""The choice of replicas that serry.transformers and serry-vllm share."""

import random

import pytest
from serry.ep import _balance

pytestmark = pytest.mark.serry


@pytest.mark.parametrize(("ranks", "experts", "tokens"), [(2, 32, 1), (2, 32, 8), (3, 32, 8), (4, 128, 512), (8, 256, 64)])
def test_ranks_finish_together(ranks, experts, tokens):
    rng, holders = random.Random(0), [[e % ranks, (e + 1 + e // ranks % (ranks - 1)) % ranks] for e in range(experts)]

    def lateness(counts, chosen):
        """Returns how much longer the slowest rank takes than the mean."""
        loads = [sum(_balance.READ_COST + n for n, at in zip(counts, chosen, strict=True) if n and at == rank) for rank in range(ranks)]
        return max(loads) * ranks / sum(loads) - 1

    fixed = balanced = 0
    for _ in range(20):
        popularity, counts = [rng.lognormvariate(0, 0.7) for _ in holders], [0] * experts
        for expert in rng.choices(range(experts), popularity, k=8 * tokens):
            counts[expert] += 1
        chosen = _balance.choose(counts, holders, [100] * ranks)
        assert all(rank in held for rank, held, n in zip(chosen, holders, counts, strict=True) if n)
        fixed += lateness(counts, [held[0] for held in holders])
        balanced += lateness(counts, chosen)
    assert balanced < fixed / 3, (balanced, fixed)


def test_an_expert_without_a_choice_is_placed_first():
    assert _balance.choose([1, 1, 1, 1], [[0, 1], [0, 1], [0], [0]], [100, 100]) == [1, 1, 0, 0]


def test_a_slow_rank_gets_experts_in_proportion_to_its_speed():
    assert _balance.choose([3] * 12, [[0, 2]] * 12, [20, 0, 100]).count(0) == 2


def test_the_placement_divides_an_expert_that_is_too_much_for_one_rank():
    holders = [[2 * e, 2 * e + 1] for e in range(4)]
    assert _balance.choose([32, 32, 1, 0], holders, [100] * 8) == [-1, -1, 4, -1]


def test_an_expert_without_a_holder_is_left_to_the_step():
    assert _balance.choose([1, 1], [[], [1]], [0, 100]) == [-1, 1]
