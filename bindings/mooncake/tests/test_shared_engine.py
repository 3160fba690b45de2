"""mooncake.pg.set_transfer_engine."""

import psutil
import pytest
import torch
import torch.distributed as dist
from mooncake import pg
from mooncake.engine import TransferEngine
from programs import begin, program, total


def listening_ports():
    """The TCP ports on which this process listens."""
    return sorted(c.laddr.port for c in psutil.Process().net_connections("tcp") if c.status == psutil.CONN_LISTEN)


@program
def shared_engine(rank, size):
    """Sends the engines' addresses through a group on their listeners, reads the next rank's buffer, and closes the engine first."""
    engine = TransferEngine()
    assert engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0
    mine, got = torch.tensor([rank + 10]), torch.tensor([0])
    assert engine.register_memory(mine.data_ptr(), 8) == 0
    before = listening_ports()
    pg.set_transfer_engine(engine if rank else engine.get_engine())
    begin(rank, size)
    added = sorted(set(listening_ports()) - set(before))
    peers = [None] * size
    dist.all_gather_object(peers, (f"127.0.0.1:{engine.get_rpc_port()}", mine.data_ptr()))
    name, address = peers[(rank + 1) % size]
    assert engine.transfer_sync_read(name, got.data_ptr(), address, 8) == 0
    dist.barrier()
    pg.set_transfer_engine(None)
    del engine
    return added, int(got), total(1)[0]


@pytest.mark.parametrize("links", ["auto", "tcp"])
def test_group_shares_the_listeners_of_an_engine(meeting, links):
    with meeting.start(shared_engine, 2, env={"SERRY_LINKS": links}) as ranks:
        assert ranks.results() == [([], 11, 2), ([], 10, 2)]
