"""mooncake.engine and mooncake.store on GPU memory. The store's tensor methods run on host tensors that claim to be on a GPU."""

import types

import gpu_driver
import pytest
import torch
from pools import Pool

SIZE = 300 * 4099


@pytest.fixture
def pool(tmp_path):
    with Pool(tmp_path) as p:
        yield p


def on_gpu(engine, seed=None):
    address = engine.gpu_alloc(SIZE, seed)
    assert engine.register_memory(address, SIZE, "cuda:0") == 0, engine.log()
    return address


@pytest.mark.gpu
def test_gpu_blocks_between_engines(pool):
    a, b = (pool.engine(**gpu_driver.environment()) for _ in range(2))
    source, back, remote = on_gpu(a, 1), a.gpu_alloc(SIZE), on_gpu(b)
    offsets, lengths = range(0, SIZE, 4099), [4099] * 300
    remotes = [remote + at for at in reversed(offsets)]
    before = [0 if gpu_driver.REAL else e.evaluate("gpu().counts()['host_bytes']") for e in (a, b)]
    assert a.batch_transfer_sync_write(b.name, [source + at for at in offsets], remotes, lengths) == 0, a.log()
    batch = a.batch_transfer_async_read(b.name, [back + at for at in offsets], remotes, lengths)
    assert a.get_batch_transfer_status([batch]) == 0, a.log()
    if not gpu_driver.REAL:
        lists = 2 * 20 * len(offsets)  # only the addresses of the blocks cross the host, for the kernels that pack and unpack them
        assert all(e.evaluate("gpu().counts()['host_bytes']") - n <= lists for e, n in zip((a, b), before, strict=True))
    assert b.gpu_digest(remote, 4099) == a.gpu_digest(source + SIZE - 4099, 4099)
    assert a.gpu_digest(back, SIZE) == a.gpu_digest(source, SIZE)
    b.kill()
    assert a.transfer_sync_read(b.name, back, remote, SIZE) == -1
    assert a.register_memory(a.alloc(8), 8, "hip:0") == -1


@pytest.mark.gpu
def test_bytes_of_a_gpu_buffer(pool):
    a = pool.engine(**gpu_driver.environment())
    address = on_gpu(a)
    assert a.write_bytes_to_buffer(address + 1, b"on the GPU", 10) == 0, a.log()
    assert a.read_bytes_from_buffer(address + 4, 7) == b"the GPU"
    assert a.write_bytes_to_buffer(4096, b"x", 1) == -1
    assert "was it freed" in a.log()


@pytest.mark.gpu
def test_gpu_transfers_wait_for_their_stream(pool):
    a, b = (pool.engine(**gpu_driver.environment()) for _ in range(2))
    remote = on_gpu(b)
    for seed, stream in enumerate([0, a.evaluate("gpu().stream()")]):
        want = a.digest(a.alloc(SIZE, seed), SIZE)
        assert a.transfer_write_on_cuda(b.name, a.gpu_alloc(SIZE, seed, stream), remote, SIZE, stream) == 0, a.log()
        assert b.gpu_digest(remote, SIZE) == want
        back = a.gpu_alloc(SIZE, 9, stream)
        assert a.batch_transfer_read_on_cuda(b.name, [back], [remote], [SIZE], stream) == 0, a.log()
        a.evaluate(f"gpu().synchronize({stream})")
        assert a.gpu_digest(back, SIZE) == want
    assert a.transfer_write_on_cuda(b.name, a.alloc(8), remote, 8) == -1
    assert "no local memory on a GPU" in a.log()


@pytest.mark.long
def test_gpu_memory_with_mooncake_itself(pool):
    ours, theirs = pool.engine(**gpu_driver.environment()), pool.engine("mooncake")
    device, host = on_gpu(ours, 1), theirs.buffer(SIZE)
    assert ours.transfer_write_on_cuda(theirs.name, device, host, SIZE) == 0, ours.log()
    assert theirs.digest(host, SIZE) == ours.gpu_digest(device, SIZE)
    assert theirs.transfer_sync_write(ours.name, theirs.buffer(SIZE, 2), device, SIZE) == 0, ours.log()
    assert theirs.transfer_sync_read(ours.name, host, device, SIZE) == 0, ours.log()
    back = ours.gpu_alloc(SIZE)
    assert ours.transfer_sync_read(theirs.name, back, host, SIZE) == 0, ours.log()
    assert ours.gpu_digest(back, SIZE) == ours.digest(ours.alloc(SIZE, 2), SIZE)


@pytest.mark.gpu
def test_gpu_buffers_in_the_store(pool):
    pool.start_master()
    pool.owner()
    p = pool.uninitialized(**gpu_driver.environment())
    p.evaluate("kept.insert(0, __import__('mooncake.store').store.MooncakeDistributedStore())")

    def call(method, *args):
        return p.evaluate(f"kept[0].{method}(*{args!r})")

    assert call("setup", "127.0.0.1", "P2PHANDSHAKE", 0, 16 << 20, "tcp", "", pool.address) == 0, p.log()
    source, first, second = p.gpu_alloc(SIZE, 1), p.gpu_alloc(SIZE), p.gpu_alloc(SIZE)
    assert call("register_buffer", source, SIZE) == 0, p.log()
    assert call("put_from", "whole", source, SIZE) == 0, p.log()
    assert call("batch_put_from_multi_buffers", ["parts"], [[source, source + 5]], [[5, SIZE - 5]]) == [0], p.log()
    assert call("get_into", "parts", first, SIZE) == SIZE, p.log()
    assert call("batch_get_into_multi_buffers", ["whole"], [[second, second + 99]], [[99, SIZE - 99]]) == [SIZE], p.log()
    assert p.gpu_digest(first, SIZE) == p.gpu_digest(second, SIZE) == p.gpu_digest(source, SIZE)
    assert call("get_tensor_into", "whole", first, SIZE) is None
    assert call("put_tensor_from", "tensor", source, SIZE) == -600
    assert p.log().count("for GPU memory use put_tensor and get_tensor_into_cuda") == 2
    assert call("unregister_buffer", source) == 0


class Claimed(torch.Tensor):
    is_cuda = True

    def cpu(self):
        raise AssertionError("a CUDA tensor was copied to the host")


def test_cuda_tensors_move_in_place_after_their_stream(pool, monkeypatch):
    store, pending = pool.start_master().store(1 << 20), []
    stream = types.SimpleNamespace(synchronize=lambda: pending and pending.pop()())
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: stream)
    want = torch.arange(12.0).view(3, 4)
    source, target, strided = (t.as_subclass(Claimed) for t in (torch.zeros(3, 4), torch.zeros(3, 4), torch.zeros(4, 3).t()))
    pending.append(lambda: source.copy_(want))
    assert store.put_tensor("t", source) == 0
    pending.append(lambda: target.fill_(7))
    assert store.batch_get_tensor_into_cuda(["t", "t", "none"], [target, strided, target]) == [0, 0, -704]
    assert not pending and target.tolist() == strided.tolist() == want.tolist()

    other = torch.ones(4, 3).as_subclass(Claimed)
    assert store.put("bytes", b"x") == 0
    assert store.batch_get_tensor_into_cuda(["t", "bytes"], [other, other]) == [-600, -600]
    assert other.sum() == 12, "a target that does not fit is left alone"
