"""A replacement that repeats the program's opening calls is evicted alone, long before torch's timeout of 30 minutes."""

import re
from pathlib import Path

import pytest
import ranks
import torch
import torch.distributed as dist
from test_replaced import replace, run

pytestmark = pytest.mark.serry


def opening_call(kind: str, rank: int) -> None:
    if kind == "barrier":
        dist.barrier()
    elif kind == "ddp":
        torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))(torch.ones(2)).sum().backward()
    elif rank == 0:
        dist.send(torch.ones(1), 2)
    elif rank == 2:
        dist.recv(torch.ones(1), 0)


def worker(rank: int, folder: str, policy: str, opening: str, subgroup: bool) -> str | float:
    import serry

    store = dist.FileStore(f"{folder}/store", -1)
    dist.init_process_group("serry", store=store, rank=rank, world_size=3, pg_options=serry.Options(on_failure=policy))
    group = dist.new_group() if subgroup else dist.group.WORLD
    if serry.joined().replacement:
        serry.resume()
        with pytest.raises(serry.Evicted) as evicted:
            opening_call(opening, rank)
        return str(evicted.value)

    opening_call(opening, rank)
    replace(rank, store)
    serry.resume(group)
    if policy == "raise":
        with pytest.raises(serry.RankLost, match="rank 2 has just joined"):
            dist.all_reduce(torch.ones(1), group=group)
    count = torch.ones(1)
    dist.all_reduce(count, group=group)
    dist.destroy_process_group()
    return count.item()


@pytest.mark.parametrize(
    ("policy", "opening", "subgroup", "called"),
    [
        ("raise", "barrier", False, "barrier"),
        ("continue", "ddp", True, "all_gather"),
        ranks.long("raise", "barrier", True, "barrier"),
        ranks.long("continue", "message", False, "receive from rank 0"),
    ],
)
def test_opening_calls(policy: str, opening: str, subgroup: bool, called: str, tmp_path: Path) -> None:
    first, second, _, error = run(worker, str(tmp_path), policy, opening, subgroup)
    assert first == second == 2
    assert re.search(rf"it called {called}.* but rank.* called all_reduce\(4 bytes", error)
    assert "serry.joined().replacement" in error
