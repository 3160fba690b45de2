"""A store that an engine's plugin lets start without its master."""

import ctypes
import threading

import pytest
from _serry_plugin import late_store
from engines import until
from mooncake.store import MooncakeDistributedStore
from pools import Pool


class Engine:
    def __init__(self, master, memory=0):
        self.store = MooncakeDistributedStore()
        self.code = self.store.setup("127.0.0.1", "P2PHANDSHAKE", memory, 16 << 20, "tcp", "", master)


late_store.allow_in(Engine)


@pytest.fixture
def pool(tmp_path):
    with Pool(tmp_path) as made:
        yield made


def start_late(pool, monkeypatch, memory=0):
    """Only the first attempt is short, so that later calls have time on a busy machine."""
    monkeypatch.setenv("MC_RPC_TIMEOUT_MS", "200")
    engine = Engine(pool.address, memory)
    monkeypatch.setenv("MC_RPC_TIMEOUT_MS", "3600000")
    pool.callback(engine.store.close)
    assert engine.code == 0 and late_store.has_started_late(engine.store)
    return engine.store


@pytest.mark.parametrize("memory", [0, 16 << 20])
def test_it_joins_when_the_master_comes(pool, monkeypatch, caplog, memory):
    store = start_late(pool, monkeypatch, memory)
    kept, dropped = ctypes.create_string_buffer(b"value"), ctypes.create_string_buffer(b"other")
    for buffer in kept, dropped:
        assert store.register_buffer(ctypes.addressof(buffer), 5) == 0
    assert store.unregister_buffer(ctypes.addressof(dropped)) == 0
    assert (store.batch_is_exist(["a"]), store.put("a", b"x"), store.remove_all()) == ([-900], -900, -900)
    assert store.health_check() == 2 and "not set up" not in caplog.text
    assert store.setup("127.0.0.1", "", 0, 0, "tcp", "", pool.address) == -600

    other = pool.start_master().store(0 if memory else 16 << 20)
    until(lambda: store.health_check() == 0)
    until(lambda: store.put_from("a", ctypes.addressof(kept), 5) == 0)
    assert other.get("a") == b"value"
    assert store.register_buffer(ctypes.addressof(kept), 5) == -600  # it is registered already
    assert store.register_buffer(ctypes.addressof(dropped), 5) == 0
    store.close()  # before the buffers are freed


def test_close_ends_the_attempts(pool, monkeypatch):
    store = start_late(pool, monkeypatch)
    assert store.close() == 0 and store.health_check() == 1
    until(lambda: not any(thread.name == "mooncake.store join" for thread in threading.enumerate()))
    pool.start_master()
    assert store.setup("127.0.0.1", "", 0, 0, "tcp", "", pool.address) == 0
    assert store.health_check() == 0 and not late_store.has_started_late(store)


def test_mistakes_still_fail(pool, monkeypatch):
    monkeypatch.setenv("MC_RPC_TIMEOUT_MS", "3600000")
    pool.start_master()
    monkeypatch.setenv("SERRY_SECRET", "not the secret that the master has")
    assert Engine(pool.address).code < 0
    assert Engine("127.0.0.1:no port").code < 0
