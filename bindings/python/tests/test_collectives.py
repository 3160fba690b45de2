"""Every operation of torch.distributed that a CPU has, for every element type, against the same arithmetic done by torch alone."""

import itertools

import pytest
import torch
import torch.distributed as dist

import ranks

FLOATS = [torch.float32, torch.float64, torch.float16, torch.bfloat16]
INTS = [torch.uint8, torch.int8, torch.int32, torch.int64]
WIDE = [torch.int16, torch.uint16, torch.uint32, torch.uint64]  # gloo lacks them
COMPLEX = [torch.complex64, torch.complex128]
FP8 = [torch.float8_e4m3fn, torch.float8_e5m2]
SHAPES = [(1,), (7,), (3, 5), (0,), (70_001,)]
LARGE = (1 << 20) + 3  # elements: more than a rank's slot takes at once


def tensor(rank, dtype, shape, of=0):
    """What a rank contributes: small whole numbers, so that no order of summation rounds."""
    g = torch.Generator().manual_seed(1000 * of + rank)
    return torch.randint(0 if dtype == torch.bool else 1, 2 if dtype == torch.bool else 4, shape, generator=g).to(dtype)


def moved(gloo):
    """The types of what is only moved."""
    if gloo:
        return [t for t in FLOATS + INTS if t != torch.bfloat16]
    return FLOATS + INTS + WIDE + COMPLEX + FP8 + [torch.bool]


def equal(got, want, what):
    if got.dtype in FP8:
        got, want = got.view(torch.uint8), want.view(torch.uint8)
    assert got.dtype == want.dtype and torch.equal(got, want), f"{what}: {got} instead of {want}"


def fold(op, tensors):
    """The reduction as torch computes it."""
    stack = torch.stack(list(tensors))
    kind = stack.dtype
    if kind in WIDE:  # torch cannot compute with all of them
        stack = stack.to(torch.int64)
    if kind in FP8:
        stack = stack.float()
    bits = {dist.ReduceOp.BAND: torch.bitwise_and, dist.ReduceOp.BOR: torch.bitwise_or, dist.ReduceOp.BXOR: torch.bitwise_xor}
    if op in bits:
        out = stack[0]
        for t in stack[1:]:
            out = bits[op](out, t)
    else:
        out = {dist.ReduceOp.SUM: lambda s: s.sum(0), dist.ReduceOp.PRODUCT: lambda s: s.prod(0), dist.ReduceOp.MIN: lambda s: s.amin(0),
               dist.ReduceOp.MAX: lambda s: s.amax(0), dist.ReduceOp.AVG: lambda s: s.sum(0) / len(s)}[op](stack)
    return out.to(kind)


def reductions(gloo):
    """(dtype, op) that the backend has."""
    R = dist.ReduceOp
    for dtype, op in itertools.product(FLOATS + INTS, [R.SUM, R.PRODUCT, R.MIN, R.MAX]):
        yield dtype, op
    for dtype, op in itertools.product(INTS, [R.BAND, R.BOR, R.BXOR]):
        yield dtype, op
    if not gloo:
        yield from itertools.product(FLOATS, [R.AVG])
        yield from itertools.product(WIDE, [R.SUM, R.MIN, R.MAX, R.BAND])
        yield from itertools.product(FP8, [R.SUM, R.MAX])
        yield from itertools.product(COMPLEX, [R.SUM])
        yield from itertools.product([torch.bool], [R.MIN, R.MAX, R.PRODUCT, R.BAND, R.BOR, R.BXOR])


def finish(work):
    """Every other call is asynchronous, and what it returns is waited for."""
    if work is not None:
        work.wait()


def all_reduce(rank, gloo):
    n = dist.get_world_size()
    for i, (dtype, op) in enumerate(reductions(gloo)):
        for shape in SHAPES:
            t = tensor(rank, dtype, shape, i)
            finish(dist.all_reduce(t, op, async_op=i % 2 == 1))
            equal(t, fold(op, (tensor(r, dtype, shape, i) for r in range(n))), f"{op} of {dtype} {shape}")


def reduce(rank, gloo):
    n = dist.get_world_size()
    for i, (dtype, op) in enumerate(reductions(gloo)):
        t = tensor(rank, dtype, (9, 3), i)
        finish(dist.reduce(t, dst=i % n, op=op, async_op=i % 2 == 1))
        if rank == i % n:
            equal(t, fold(op, (tensor(r, dtype, (9, 3), i) for r in range(n))), f"{op} of {dtype}")


def reduce_scatter(rank, gloo):
    n = dist.get_world_size()
    for i, (dtype, op) in enumerate(reductions(gloo)):
        parts = [[tensor(r, dtype, (4, 3), n * i + p) for p in range(n)] for r in range(n)]
        want = fold(op, (parts[r][rank] for r in range(n)))
        out = torch.empty(4, 3, dtype=dtype)
        finish(dist.reduce_scatter_single(out, torch.cat(parts[rank]), op=op, async_op=i % 2 == 1))
        equal(out, want, f"{op} of {dtype}")
        out = torch.empty(4, 3, dtype=dtype)
        finish(dist.reduce_scatter(out, parts[rank], op=op, async_op=i % 2 == 0))
        equal(out, want, f"{op} of {dtype}, list")


def broadcast(rank, gloo):
    n = dist.get_world_size()
    for i, (dtype, shape) in enumerate(itertools.product(moved(gloo), SHAPES)):
        t = tensor(rank, dtype, shape)
        finish(dist.broadcast(t, src=i % n, async_op=i % 2 == 1))
        equal(t, tensor(i % n, dtype, shape), f"{dtype} {shape}")


def all_gather(rank, gloo):
    n = dist.get_world_size()
    for i, (dtype, shape) in enumerate(itertools.product(moved(gloo), SHAPES)):
        mine, want = tensor(rank, dtype, shape), [tensor(r, dtype, shape) for r in range(n)]
        out = [torch.zeros(shape, dtype=dtype) for _ in range(n)]
        finish(dist.all_gather(out, mine, async_op=i % 2 == 1))
        for got, w in zip(out, want, strict=True):
            equal(got, w, f"{dtype} {shape}")
        flat = torch.zeros(n * shape[0], *shape[1:], dtype=dtype)
        finish(dist.all_gather_single(flat, mine, async_op=i % 2 == 0))
        equal(flat, torch.cat([w.view(torch.uint8) for w in want]).view(dtype) if dtype in FP8 else torch.cat(want), f"{dtype} {shape}, flat")


def gather_scatter(rank, gloo):
    n = dist.get_world_size()
    for i, (dtype, shape) in enumerate(itertools.product(moved(gloo), SHAPES)):
        root = i % n
        out = [torch.zeros(shape, dtype=dtype) for _ in range(n)] if rank == root else None
        finish(dist.gather(tensor(rank, dtype, shape), out, dst=root, async_op=i % 2 == 1))
        for r, got in enumerate(out or []):
            equal(got, tensor(r, dtype, shape), f"gather {dtype} {shape}")
        if hasattr(dist, "gather_single") and not gloo:
            whole = torch.zeros((n, *shape), dtype=dtype) if rank == root else None
            finish(dist.gather_single(tensor(rank, dtype, shape), whole, dst=root, async_op=i % 2 == 0))
            for r in range(n if rank == root else 0):
                equal(whole[r], tensor(r, dtype, shape), f"gather_single {dtype} {shape}")
        got = torch.zeros(shape, dtype=dtype)
        parts = [tensor(r, dtype, shape, 7) for r in range(n)] if rank == root else None
        finish(dist.scatter(got, parts, src=root, async_op=i % 2 == 0))
        equal(got, tensor(rank, dtype, shape, 7), f"scatter {dtype} {shape}")


def all_to_all(rank, gloo):
    n = dist.get_world_size()
    for i, dtype in enumerate(moved(gloo)):
        rows = [[(r + 2 * p + i) % 4 for p in range(n)] for r in range(n)]  # rows[r][p]: from r to p, none too
        part = lambda r, p: tensor(r, dtype, (rows[r][p], 3), p)  # noqa: E731
        join = lambda parts: torch.cat([p.view(torch.uint8) if dtype in FP8 else p for p in parts]).view(dtype)  # noqa: E731
        send, want = join([part(rank, p) for p in range(n)]), join([part(r, rank) for r in range(n)])
        got = torch.zeros_like(want)
        takes, gives = [rows[r][rank] for r in range(n)], rows[rank]
        finish(dist.all_to_all_single(got, send, takes, gives, async_op=i % 2 == 1))
        equal(got, want, f"{dtype}, uneven")
        even = tensor(rank, dtype, (2 * n, 5))
        got = torch.zeros_like(even)
        finish(dist.all_to_all_single(got, even, async_op=i % 2 == 0))
        equal(got, join([tensor(r, dtype, (2 * n, 5))[2 * rank : 2 * rank + 2] for r in range(n)]), f"{dtype}, even")
        if not gloo:
            out = [torch.zeros(k, 3, dtype=dtype) for k in takes]
            finish(dist.all_to_all(out, [part(rank, p) for p in range(n)], async_op=i % 2 == 1))
            equal(join(out), want, f"{dtype}, lists")


def send_recv(rank, gloo):
    n = dist.get_world_size()
    after, before = (rank + 1) % n, (rank - 1) % n
    for i, (dtype, shape) in enumerate(itertools.product(moved(gloo), SHAPES)):
        got = torch.zeros(shape, dtype=dtype)
        work = dist.isend(tensor(rank, dtype, shape), after, tag=i)
        if i % 2:
            dist.recv(got, before, tag=i)
        else:
            dist.irecv(got, before, tag=i).wait()
        work.wait()
        equal(got, tensor(before, dtype, shape), f"{dtype} {shape}")
    if rank == 0:  # from anybody, who is named; and tags that come in another order than they are asked for
        seen = []
        for _ in range(n - 1):
            t = torch.zeros(1, dtype=torch.int64)
            source = dist.recv(t, tag=100)
            seen.append(source)
            assert t.item() == source
        assert sorted(seen) == list(range(1, n))
        for tag in (2, 1):
            t = torch.zeros(2)
            dist.recv(t, 1, tag=tag)
            assert t.tolist() == [tag, tag]
    else:
        dist.send(torch.tensor([rank]), 0, tag=100)
        if rank == 1:
            works = [dist.isend(torch.full((2,), float(tag)), 0, tag=tag) for tag in (1, 2)]
            for w in works:
                w.wait()


def coalesced(rank, gloo):
    n = dist.get_world_size()
    of = [tensor(rank, torch.float32, (k,), k) for k in (3, 1000, 1)]
    dist.all_reduce_coalesced(of)
    for k, t in zip((3, 1000, 1), of, strict=True):
        equal(t, fold(dist.ReduceOp.SUM, (tensor(r, torch.float32, (k,), k) for r in range(n))), "all_reduce_coalesced")
    ops = [dist.P2POp(dist.isend, tensor(rank, torch.float32, (5,)), (rank + 1) % n)]
    got = torch.zeros(5)
    ops.append(dist.P2POp(dist.irecv, got, (rank - 1) % n))
    for w in dist.batch_isend_irecv(ops):
        w.wait()
    equal(got, tensor((rank - 1) % n, torch.float32, (5,)), "batch_isend_irecv")
    if not gloo:
        outs = [torch.zeros(n * k) for k in (2, 6)]
        with dist._coalescing_manager():
            for k, out in zip((2, 6), outs, strict=True):
                dist.all_gather_single(out, tensor(rank, torch.float32, (k,)))
        for k, out in zip((2, 6), outs, strict=True):
            equal(out, torch.cat([tensor(r, torch.float32, (k,)) for r in range(n)]), "coalesced all_gather_single")


def strided(rank, gloo):
    """Tensors that do not lie in one piece."""
    n = dist.get_world_size()
    whole = torch.zeros(6, 8)
    part = whole[:, ::2]
    part.copy_(tensor(rank, torch.float32, (6, 4)))
    dist.all_reduce(part)
    equal(part, fold(dist.ReduceOp.SUM, (tensor(r, torch.float32, (6, 4)) for r in range(n))), "all_reduce of a view")
    assert whole[:, 1::2].eq(0).all(), "what lies between was written"
    part = tensor(rank, torch.float32, (4, 6)).t()
    dist.broadcast(part, 1)
    equal(part, tensor(1, torch.float32, (4, 6)).t(), "broadcast of a transposed matrix")
    outs = [torch.zeros(4, 6).t() for _ in range(n)]
    dist.all_gather(outs, tensor(rank, torch.float32, (6, 4)))
    for r, out in enumerate(outs):
        equal(out, tensor(r, torch.float32, (6, 4)), "all_gather into transposed matrices")


def large(rank, gloo):
    n = dist.get_world_size()
    t = tensor(rank, torch.float32, (LARGE,))
    dist.all_reduce(t)
    equal(t, fold(dist.ReduceOp.SUM, (tensor(r, torch.float32, (LARGE,)) for r in range(n))), "all_reduce")
    dist.broadcast(t, 1)
    out = torch.zeros(n * LARGE)
    dist.all_gather_single(out, tensor(rank, torch.float32, (LARGE,)))
    equal(out, torch.cat([tensor(r, torch.float32, (LARGE,)) for r in range(n)]), "all_gather_single")
    part = torch.zeros(LARGE)
    dist.reduce_scatter_single(part, out)
    equal(part, n * tensor(rank, torch.float32, (LARGE,)), "reduce_scatter_single")
    back = torch.zeros_like(out)
    dist.all_to_all_single(back, out)
    equal(back, tensor(rank, torch.float32, (LARGE,)).repeat(n), "all_to_all_single")


def ordered(rank, gloo):
    """Many asynchronous operations, waited for in another order, with synchronous ones between."""
    n = dist.get_world_size()
    works, tensors = [], []
    for i in range(100):
        t = torch.full((i % 7 + 1,), float(rank + i))
        tensors.append(t)
        works.append(dist.all_reduce(t, async_op=True))
        if i % 10 == 9:
            s = torch.tensor([1.0])
            dist.all_reduce(s)
            assert s.item() == n
    for w in reversed(works):
        w.wait()
        assert w.is_completed()
    for i, t in enumerate(tensors):
        assert t.eq(n * (n - 1) / 2 + n * i).all(), i


@pytest.mark.parametrize("size", [ranks.long(2), 3, ranks.long(4)])
@pytest.mark.parametrize("operation", [all_reduce, reduce, reduce_scatter, broadcast, all_gather, gather_scatter, all_to_all, send_recv,
                                       coalesced, strided, large, ordered], ids=lambda f: f.__name__)
def test_operation(operation, size):
    if operation is strided and ranks.BACKEND == "gloo":
        pytest.skip("gloo takes a view for as many elements in a row, and reduces what lies between")
    ranks.run(operation, size, ranks.BACKEND == "gloo")
