"""The RDMA devices of this host, for the tests that make test-rdma runs."""

import os
import pathlib

import pytest

DEVICES = pathlib.Path("/sys/class/infiniband")
IN_VM = bool(os.environ.get("SERRY_TEST_RDMA_VM"))
MARKS = [pytest.mark.long, pytest.mark.skipif(not any(DEVICES.glob("*")), reason="there is no RDMA device: run make test-rdma")]


def side(i):
    """The devices of process i: in the guest one end of both rails, and elsewhere all."""
    return ["rxe0,rxe2", "rxe1,rxe3"][i % 2] if IN_VM else ""


def received_packets():
    names = "counters/port_rcv_packets", "hw_counters/rcvd_pkts", "hw_counters/rx_pkts"
    return sum(int(file.read_text()) for name in names for file in DEVICES.glob(f"*/ports/*/{name}"))
