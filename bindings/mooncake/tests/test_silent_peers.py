"""mooncake.engine's blocking calls while a peer is stopped."""

import ctypes
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import engines
import pytest
from engines import until
from mooncake.engine import TransferEngine

SIZE = 1 << 16


class Writer:
    """Writes to decoders from ten threads, as vLLM's connector does. No call reaches its timeout."""

    def __init__(self, stack):
        self.engine, self.source = TransferEngine(), ctypes.create_string_buffer(b"\1" * SIZE, SIZE)
        assert self.engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0
        self.threads = stack.enter_context(ThreadPoolExecutor(10))
        self.stack = stack

    def decoder(self, kind="serry", known=True):
        decoder = self.stack.engine(kind)
        decoder.cache = decoder.buffer(32 * SIZE)
        assert not known or self.write(decoder, 31).result() == 0
        return decoder

    def write(self, decoder, block):
        blocks = [ctypes.addressof(self.source)], [decoder.cache + block * SIZE], [SIZE]
        return self.threads.submit(self.engine.batch_transfer_sync_write, decoder.name, *blocks)


@pytest.fixture
def stack(tmp_path, monkeypatch):
    monkeypatch.setenv("MC_TRANSFER_TIMEOUT", "600")
    with engines.Processes(tmp_path) as processes:
        yield processes


def stop(decoder):
    decoder.process.send_signal(signal.SIGSTOP)
    os.waitpid(decoder.process.pid, os.WUNTRACED)


@pytest.mark.parametrize(
    ("links", "kind"),
    [("tcp", "serry"), ("auto", "serry"), pytest.param("tcp", "mooncake", marks=pytest.mark.long)],
)
def test_a_silent_peer_does_not_hold_all_threads(stack, monkeypatch, links, kind):
    monkeypatch.setenv("SERRY_LINKS", links)
    monkeypatch.delitem(sys.modules, "sglang", raising=False)
    writer = Writer(stack)
    silent, healthy = writer.decoder(kind), writer.decoder()
    stop(silent)
    writes = [writer.write(silent, block) for block in range(20)]
    assert writer.write(healthy, 0).result(engines.PATIENCE) == 0
    until(lambda: sum(write.done() for write in writes) >= 16)
    silent.process.send_signal(signal.SIGCONT)
    codes = [write.result(engines.PATIENCE) for write in writes]
    assert 0 in codes, "the oldest calls keep their timeout"
    assert writer.write(silent, 30).result(engines.PATIENCE) == 0
    if kind == "serry":
        written, untouched = silent.digest(silent.cache + 31 * SIZE, SIZE), silent.digest(silent.cache + 29 * SIZE, SIZE)
        blocks = [silent.digest(silent.cache + block * SIZE, SIZE) for block in range(20)]
        assert blocks == [untouched if code else written for code in codes]


@pytest.mark.parametrize(("known", "seconds"), [(True, 6), pytest.param(False, 11, marks=pytest.mark.long)])
def test_a_pause_fails_no_call_of_sglang(stack, monkeypatch, known, seconds):
    monkeypatch.setenv("SERRY_LINKS", "tcp")
    monkeypatch.setitem(sys.modules, "sglang", sys)
    writer = Writer(stack)
    paused = writer.decoder(known=known)
    stop(paused)
    began = time.monotonic()
    writes = [writer.write(paused, block) for block in range(10)]
    time.sleep(seconds)
    paused.process.send_signal(signal.SIGCONT)
    if time.monotonic() - began > 13:
        pytest.skip("the machine has stalled, so the pause was a long one")
    assert [write.result(engines.PATIENCE) for write in writes] == [0] * 10
