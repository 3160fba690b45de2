"""serry.eplb.rebalance_experts."""

import pytest
import torch
from serry.eplb import rebalance_experts

WEIGHT = torch.tensor([[90, 132, 40, 61, 104, 165, 39, 4, 73, 56, 183, 86], [20, 107, 104, 64, 19, 197, 187, 157, 172, 86, 16, 27]])


def check_maps(phy2log, log2phy, logcnt):
    for slots, inverse, counts in zip(phy2log.tolist(), log2phy.tolist(), logcnt.tolist(), strict=True):
        for expert, (listed, count) in enumerate(zip(inverse, counts, strict=True)):
            want = [slot for slot, held in enumerate(slots) if held == expert]
            assert (listed, count) == (want + [-1] * (len(listed) - len(want)), len(want))
    assert log2phy.shape[2] == logcnt.max()


def test_deepseek_gives_the_example_of_its_readme():
    maps = rebalance_experts(WEIGHT, 16, 4, 2, 8, algorithm="deepseek")
    assert maps[0].tolist() == [[5, 6, 5, 7, 8, 4, 3, 4, 10, 9, 10, 2, 0, 1, 11, 1], [7, 10, 6, 8, 6, 11, 8, 9, 2, 4, 5, 1, 5, 0, 3, 1]]
    check_maps(*maps)


def test_cover_survives_a_host_and_repairs_after_a_loss():
    old, *_ = maps = rebalance_experts(WEIGHT, 32, 1, 2, 8)
    check_maps(*maps)
    assert all(set(host.tolist()) == set(range(12)) for host in old.view(4, 16))
    assert torch.equal(rebalance_experts(WEIGHT, 32, 1, 2, 8, old)[0], old)

    new, *_ = maps = rebalance_experts(WEIGHT, 32, 1, 2, 8, old, active_ranks=torch.tensor([1, 0, 1, 1, 1, 1, 1, 1]), tolerance=1)
    check_maps(*maps)
    assert (new[:, 4:8] == -1).all()
    assert all(set(host.tolist()) - {-1} == set(range(12)) for host in new.view(4, 16))
    assert ((new != old) & (new >= 0)).sum(1).max() <= 4


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ((-WEIGHT, 16, 1, 1, 8), "layer 0: .*load of expert 0 is -90"),
        ((WEIGHT * torch.tensor([[1], [torch.nan]]), 16, 1, 1, 8), "layer 1: .*NaN"),
        ((WEIGHT[0], 16, 1, 1, 8), r"weight has the shape \[12\]"),
        ((WEIGHT, 8, 1, 1, 8), "8 slots cannot hold 12 experts"),
        ((WEIGHT, 17, 1, 1, 8), "equally many slots"),
        ((WEIGHT, 16, 1, 1, -8), "num_gpus is -8"),
        ((WEIGHT, 16, 1, 1, 8, WEIGHT), "old_phy2log has the shape"),
        ((WEIGHT, 16, 1, 1, 8, torch.full((2, 16), 12)), "holds expert 12"),
    ],
)
def test_bad_input(arguments, text):
    with pytest.raises(ValueError, match=text):
        rebalance_experts(*arguments)
