"""mooncake.engine with protocol "rdma". make test-rdma runs this."""

import engines
import rdma_devices
from test_engine import exchange

pytestmark = rdma_devices.MARKS


def test_transfers(tmp_path, monkeypatch):
    monkeypatch.setattr(engines, "PATIENCE", 300)
    with engines.Processes(tmp_path) as start:
        # Without the variable, two engines of one host would copy each other's memory.
        a, b = pair = [start.uninitialized(SERRY_LINKS="rdma") for _ in range(2)]
        for i, e in enumerate(pair):
            assert e.initialize("127.0.0.1", "P2PHANDSHAKE", "rdma", rdma_devices.side(i)) == 0, e.log()
            e.name = f"127.0.0.1:{e.get_rpc_port()}"
        count, block = 64, 65537
        before = rdma_devices.received_packets()
        exchange(a, b, count, block)
        assert rdma_devices.received_packets() - before >= 3 * count * block // 8192
        assert "not available" not in a.log() + b.log()
