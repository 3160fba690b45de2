"""torch's collectives over RDMA. make test-rdma runs this."""

import hashlib

import pytest
import ranks
import rdma_devices

pytestmark = [pytest.mark.serry, *rdma_devices.MARKS]

SIZE = 2
N = 150_001  # float32 for each peer, which is too much for a frame


def collectives(rank):
    """Returns, for each collective, a digest of its result and the packets that the devices have received meanwhile."""
    import torch
    import torch.distributed as dist

    whole = torch.randn(SIZE * N, generator=torch.Generator().manual_seed(rank))
    calls = {
        "all_reduce": lambda x, y: dist.all_reduce(x),
        "reduce": lambda x, y: dist.reduce(x, 1),
        "broadcast": lambda x, y: dist.broadcast(x, 1),
        "all_gather": lambda x, y: dist.all_gather(list(y.chunk(SIZE)), x[:N]),
        "reduce_scatter": lambda x, y: dist.reduce_scatter(y[:N], list(x.chunk(SIZE))),
        "gather": lambda x, y: dist.gather(x[:N], list(y.chunk(SIZE)) if rank == 0 else None, 0),
        "scatter": lambda x, y: dist.scatter(y[:N], list(x.chunk(SIZE)) if rank == 0 else None, 0),
        "all_to_all": lambda x, y: dist.all_to_all_single(y, x),
    }
    results = {}
    for name, call in calls.items():
        x, y = whole.clone(), torch.zeros_like(whole)
        before = rdma_devices.received_packets()
        dist.barrier()
        call(x, y)
        dist.barrier()
        digest = hashlib.sha256(torch.cat([x, y]).numpy().tobytes()).hexdigest()
        results[name] = digest, rdma_devices.received_packets() - before
    return results


def test_same_bits_as_over_shared_memory():
    def run(links):
        return ranks.run(collectives, SIZE, timeout=1200, group_timeout=600, env={"SERRY_LINKS": links, "SERRY_HEARTBEAT_LIMIT": "1m"})

    for shared, remote in zip(run("auto"), run("rdma"), strict=True):
        for name, (digest, packets) in remote.items():
            assert digest == shared[name][0], name
            assert packets >= 4 * N // 8192, f"{name} did not go over RDMA"
