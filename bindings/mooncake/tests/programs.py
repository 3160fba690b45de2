"""What the ranks of the tests run: programs as they are written for Mooncake's process group. The tests say what comes out."""

import functools
import os
import signal as signals
import time
from datetime import timedelta

import torch
import torch.distributed as dist


def program(f):
    """f(rank, size, ...), which leaves its groups in order at the end: who merely ends is lost, perhaps in the others' last operation."""

    @functools.wraps(f)
    def run(*args):
        result = f(*args)
        dist.destroy_process_group()
        return result

    return run


def begin(rank, size, *options, timeout=30):
    """The default group, with pg.MooncakeBackendOptions(*options), or without any."""
    from mooncake import pg

    given = pg.MooncakeBackendOptions(*options) if options else None
    dist.init_process_group("mooncake-cpu", rank=rank, world_size=size, pg_options=given, timeout=timedelta(seconds=timeout))
    return pg, dist.group.WORLD


def signal():
    """The store of the test."""
    return dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), is_master=False, timeout=timedelta(seconds=30))


def die_last(rank, size, victim):
    """Kills the victim when all have come here, and returns the time. Survivors redo what only a dead rank has finished."""
    store = signal()
    store.set(f"here {rank}", "")
    if rank == victim:
        store.wait([f"here {r}" for r in range(size)])
        store.set("died", str(time.monotonic()))
        die()
    return float(store.get("died"))


def die():
    os.kill(os.getpid(), signals.SIGKILL)


def total(value, group=None):
    """The sum over the ranks of group, and what the group says of the operation."""
    from mooncake import pg

    t = torch.tensor([value])
    work = dist.all_reduce(t, group=group, async_op=True)
    work.wait()
    return int(t), pg.get_local_success(work), pg.get_failed_ranks_hint(work).tolist()


def state(group=None):
    from mooncake import pg

    group = group or dist.group.WORLD
    return pg.get_active_ranks(group).tolist(), dist.get_world_size(group), pg.get_current_epoch(group)


# ---- operations ----

MOVED = ["uint8", "int8", "uint16", "int16", "uint32", "int32", "uint64", "int64", "float16", "bfloat16", "float32", "float64", "bool",
         "float8_e4m3fn", "float8_e5m2", "float8_e4m3fnuz", "float8_e5m2fnuz", "float8_e8m0fnu"]
REDUCED = ["uint8", "int8", "int16", "int32", "int64", "float32", "float64", "bool"]


@program
def operations(rank, size):
    """Every operation of Mooncake's table with every type of it."""
    begin(rank, size)
    for name in MOVED:
        move(rank, size, getattr(torch, name))
    for name in REDUCED:
        reduce(rank, size, getattr(torch, name))
    dist.barrier()


def given(rank, to, dtype):
    """What rank gives to rank `to`: 5 elements that tell which two they are, and are exact in dtype."""
    return torch.tensor([1 << (rank + 2 * to + i) % 5 for i in range(5)], dtype=torch.float32).to(dtype)


def same(a, b):
    assert a.dtype == b.dtype and a.shape == b.shape and a.view(torch.uint8).equal(b.view(torch.uint8)), f"{a} is not {b}"


def move(rank, size, dtype):
    mine = [given(rank, to, dtype) for to in range(size)]
    ours = [given(r, 0, dtype) for r in range(size)]

    t = mine[0].clone()
    dist.broadcast(t, src=1)
    same(t, ours[1])

    into = [torch.empty_like(t) for _ in range(size)]
    dist.all_gather(into, mine[0])
    same(torch.cat(into), torch.cat(ours))

    whole = torch.empty(5 * size, dtype=dtype)
    dist.all_gather_into_tensor(whole, mine[0])
    same(whole, torch.cat(ours))

    into = [torch.empty_like(t) for _ in range(size)]
    dist.all_to_all(into, mine)
    same(torch.cat(into), torch.cat([given(r, rank, dtype) for r in range(size)]))

    into = [torch.empty_like(t) for _ in range(size)] if rank == 1 else None
    dist.gather(mine[0], into, dst=1)
    if rank == 1:
        same(torch.cat(into), torch.cat(ours))

    if hasattr(dist, "gather_single"):
        dist.gather_single(mine[0], whole.zero_() if rank == 1 else None, dst=1)
        if rank == 1:
            same(whole, torch.cat(ours))

    t = torch.empty_like(t)
    dist.scatter(t, mine if rank == 1 else None, src=1)
    same(t, given(1, rank, dtype))

    left, right = (rank - 1) % size, (rank + 1) % size
    works = dist.batch_isend_irecv([dist.P2POp(dist.isend, mine[right], right), dist.P2POp(dist.irecv, t, left)])
    assert len(works) == 2, "programs ask each message's work whether its peer was lost"
    for work in works:
        work.wait()
    same(t, given(left, rank, dtype))


def reduce(rank, size, dtype):
    for op, f in ((dist.ReduceOp.SUM, torch.add), (dist.ReduceOp.PRODUCT, torch.mul), (dist.ReduceOp.MIN, torch.minimum),
                  (dist.ReduceOp.MAX, torch.maximum)):
        parts = [[(given(r, to, dtype) if dtype == torch.bool else given(r, to, dtype) % 4) for to in range(size)] for r in range(size)]
        wanted = parts[0]
        for other in parts[1:]:
            wanted = [f(a, b) for a, b in zip(wanted, other)]

        t = parts[rank][0].clone()
        dist.all_reduce(t, op=op)
        same(t, wanted[0])

        t = parts[rank][0].clone()
        dist.reduce(t, dst=1, op=op)
        if rank == 1:
            same(t, wanted[0])

        t = torch.empty_like(t)
        dist.reduce_scatter_tensor(t, torch.cat(parts[rank]), op=op)
        same(t, wanted[rank])


def objects(rank, size):
    """What torch makes of the operations: objects, works, a second group after the first."""
    for _ in range(2):
        pg, world = begin(rank, size, size)
        assert dist.get_backend() == "mooncake-cpu" and dist.get_rank() == rank and dist.get_world_size() == size
        into = [None] * size
        dist.all_gather_object(into, {"rank": rank})
        assert into == [{"rank": r} for r in range(size)]
        into = [f"from {rank}"]
        dist.broadcast_object_list(into, src=1)
        assert into == ["from 1"]
        many = [torch.full((1000,), float(rank + i)) for i in range(10)]
        for work in [dist.all_reduce(t, async_op=True) for t in many]:
            work.wait()
            assert pg.get_local_success(work)
        assert [float(t[0]) for t in many] == [sum(range(size)) + i * size for i in range(10)]
        dist.destroy_process_group()


@program
def unlike(rank, size):
    """pg's functions with what is not theirs."""
    pg, _ = begin(rank, size)
    foreign = dist.new_group(backend="gloo")
    work = dist.all_reduce(torch.ones(1), group=foreign, async_op=True)
    work.wait()
    answers = [pg.get_local_success(work), pg.get_failed_ranks_hint(work)]
    try:
        pg.get_peer_state(dist.group.WORLD, [size])
    except ValueError as e:
        answers.append("max_group_size" in str(e))
    for f in pg.get_active_ranks, pg.join_group, pg.sync_after_failure:
        try:
            f(foreign)
        except TypeError as e:
            answers.append("ProcessGroup" in str(e))
    return answers


# ---- a rank dies ----


@program
def survive(rank, size, victim, *options):
    """All add up; the victim dies; the others go on."""
    pg, _ = begin(rank, size, *options)
    before = total(rank + 1), state()
    died = die_last(rank, size, victim)
    rows = [(total(rank + 1), state())]
    pause = time.monotonic() - died
    rows += [(total(rank + 1), state()) for _ in range(2)]
    synced = [pg.sync_after_failure(dist.group.WORLD).status.name for _ in range(2)]
    return before, rows, pause, synced


@program
def sourceless(rank, size):
    """Everybody wants what the dead rank 1 has: nobody hangs or raises, and nobody gets anything."""
    pg, _ = begin(rank, size, torch.zeros(8, dtype=torch.int32))  # longer than need be: the group is as large as ever
    earlier = dist.all_reduce(torch.ones(1), async_op=True)
    dist.barrier()
    die_last(rank, size, 1)
    t = torch.tensor([float(rank)])
    work = dist.broadcast(t, src=1, async_op=True)
    work.wait()
    answers = [float(t), pg.get_local_success(work), pg.get_failed_ranks_hint(work).tolist()]
    assert pg.get_local_success(earlier) and not pg.get_failed_ranks_hint(earlier).any(), "all took part in that one"
    for f in dist.isend, dist.irecv:
        work = f(t, 1)
        work.wait()
        answers += [float(t), pg.get_local_success(work)]
    return answers, total(1)[0]


@program
def manual(rank, size, back=False):
    """The program says itself who is active: ranks that die stay so until deactivate_ranks."""
    pg, world = begin(rank, size, size, back, False, False)
    if back:
        pg.join_group(world)
        return total(rank + 1), state()
    rows = [(total(rank + 1), state()[0])]
    die_last(rank, size, 1)
    rows.append((total(rank + 1), state()[0]))
    assert pg.sync_after_failure(world).status == pg.SyncAfterFailureStatus.Reconciled
    assert pg.get_peer_state(world, [1]) == [False]
    assert pg.deactivate_ranks(world, [1]).status == pg.ProposalStatus.Applied
    rows.append((total(rank + 1), state()[0]))
    signal().set("gone", "")
    recover(pg, world, [1])
    return rows, total(rank + 1), state()


# ---- ranks come ----


def recover(pg, group, ranks):
    """As Mooncake's documentation has it: all active ranks wait until they are ready, and activate them."""
    while not all(pg.get_peer_state(group, ranks)):
        time.sleep(0.01)
    response = pg.recover_ranks(group, ranks)
    assert response.status == pg.ViewUpdateStatus.Applied, response.reject_reason


@program
def replaced(rank, size, victim, back=False):
    pg, world = begin(rank, size, size, back)
    if back:
        alone = total(rank + 1), state()[:2]
        pg.join_group(world)
        return alone, total(rank + 1), state()
    total(rank + 1)
    if rank == victim:
        die()
    less = total(rank + 1)[0]
    recover(pg, world, [victim])
    return less, total(rank + 1), state()


@program
def grown(rank, size, founders, capacity):
    """Founders leave room for more, and let them in."""
    new = rank >= founders
    pg, world = begin(rank, size if new else founders, capacity, new)
    sizes = [dist.get_world_size()]
    if new:
        pg.join_group(world)
    else:
        gathered(rank, founders)
        recover(pg, world, list(range(founders, size)))
    sizes.append(dist.get_world_size())
    gathered(rank, size)
    t = torch.tensor([rank])
    if rank == 0:
        dist.send(t, size - 1)
    elif rank == size - 1:
        dist.recv(t, 0)
    return sizes, int(t), state()


def gathered(rank, size):
    """Tensors have a place for each rank that there is."""
    whole, mine = torch.empty(size, dtype=torch.int64), torch.empty(1, dtype=torch.int64)
    dist.all_gather_into_tensor(whole, torch.tensor([rank]))
    assert whole.tolist() == list(range(size)), whole
    dist.reduce_scatter_tensor(mine, torch.arange(size))
    assert int(mine) == rank * size, mine
    into = [torch.empty(1, dtype=torch.int64) for _ in range(size)]
    dist.all_to_all(into, [torch.tensor([10 * rank + to]) for to in range(size)])
    assert [int(t) for t in into] == [10 * r + rank for r in range(size)], into


@program
def shrunk(rank, size):
    """The last rank dies, and sizes follow."""
    begin(rank, size)
    gathered(rank, size)
    die_last(rank, size, size - 1)
    signal().wait(["gone"])
    gathered(rank, size - 1)
    return state()


@program
def together(rank, size, back=False):
    """Two are lost, and wanted back together."""
    pg, world = begin(rank, size, size, back)
    if back:
        pg.join_group(world)
        return total(1)[0]
    dist.barrier()
    if rank in (1, 2):
        die()
    sums, store = [total(1)[0]], signal()
    while not all(ready := pg.get_peer_state(world, [1, 2])):
        if ready == [True, False]:
            store.set("one is ready", "")
        sums.append(total(1)[0])
    pg.recover_ranks(world, [1, 2])
    return set(sums), total(1)[0]


@program
def left(rank, size):
    """A rank leaves, works alone, and comes back as the same process."""
    pg, world = begin(rank, size)
    assert pg.deactivate_ranks(world, [1]).status == pg.ProposalStatus.Applied
    rows = [(total(rank + 1)[0], state()[0])]
    if rank == 1:
        pg.join_group(world)
    else:
        recover(pg, world, [1])
    return [*rows, (total(rank + 1)[0], state()[0])]


@program
def hasty(rank, size):
    """Rank 1 dies as soon as the group is there. Rank 2 is slow, and hears of it before it has looked at the group."""
    from mooncake import _elastic

    create = _elastic.create

    def slow(*args, **named):
        backend = create(*args, **named)
        while rank == 2 and backend.info()["active"] != 0b101:
            time.sleep(0.001)
        return backend

    _elastic.create = slow
    begin(rank, size)
    if rank == 1:
        die()
    return state(), total(rank + 1), state()


@program
def short(rank, size, back=False):
    """A replacement dies as soon as it is in. Rank 2 hears of it before it activates it, rank 0 does not."""
    pg, world = begin(rank, size, size, back)
    if back:
        pg.join_group(world)
        die()
    dist.barrier()
    if rank == 1:
        die()
    total(1)
    while not all(pg.get_peer_state(world, [1])):
        time.sleep(0.01)
    while rank == 2 and pg.get_num_synced_ranks(world) == 3:
        time.sleep(0.001)
    return pg.recover_ranks(world, [1]), state(), total(rank + 1), state()


@program
def late(rank, size, asks):
    """Rank 1 stays away for longer than the group's timeout, is left out, and comes back. It learns of it by an operation, or as it asks."""
    import serry

    pg, world = begin(rank, size, timeout=3600)
    rows = [total(rank + 1)[0]]
    if rank == 1:
        signal().wait(["went on"])
        try:
            while asks:
                pg.get_peer_state(world, [0])
            total(rank + 1)
        except serry.Evicted:
            pg.join_group(world)
    else:
        world.set_timeout(timedelta(seconds=1))
        rows.append(total(rank + 1))
        world.set_timeout(timedelta(seconds=30))
        signal().set("went on", "")
        recover(pg, world, [1])
    return [*rows, total(rank + 1)]


# ---- as SGLang does it ----


@program
def serve(rank, size, back=False):
    """A server of size ranks with groups for devices and for the host, which looks in each step whether lost ranks can come back. Ranks 0 and 2
    die in steps 3 and 8, and the test starts them again. Returns what each step has added up, and with whom."""
    pg, world = begin(rank, size, torch.zeros(size, dtype=torch.int32), back)
    groups, mirrors = [], []
    for _ in range(2):
        mirrors.append(torch.zeros(size, dtype=torch.int32))
        groups.append(dist.new_group(list(range(size)), backend="mooncake-cpu", pg_options=pg.MooncakeBackendOptions(mirrors[-1], back)))
    active = [m[:size] for m in mirrors]
    step, rows, whole = 0, [], 0
    if back:
        total(1, groups[0])  # it warms up
        for group in [world, *groups]:
            pg.join_group(group)
        step = whole = again(size, groups[1], None)
    while step < max(9, whole + 5) or not all(a.all() for a in active):
        if not back and (rank, step) in ((0, 3), (2, 8)):
            signal().set(f"died {rank}", "")
            die()
        if not all(a.all() for a in active):
            lost = [r for r in range(size) if not all(a[r] for a in active)]
            if all(pg.get_peer_state(world, lost)):
                pg.recover_ranks(world, lost)
                for group in groups:
                    while not all(pg.get_peer_state(group, lost)):
                        time.sleep(0.01)
                    pg.recover_ranks(group, lost)
                whole = again(size, groups[1], step)
        time.sleep(0.002 * ((rank + step) % 3))  # ranks are not equally fast
        rows.append((step, total(1, groups[0])[0], total(rank, groups[1])[0], [a.tolist() for a in active]))
        step += 1
    return rows


def again(size, group, step):
    """Who was there tells who comes back where they are."""
    into = [None] * size
    dist.all_gather_object(into, step, group=group)
    return next(s for s in into if s is not None)


# ---- groups of new ranks ----


@program
def subgroups(rank, size):
    """Ranks 0 and 1 begin, 2 and 3 come. Each of three groups becomes larger: [0] [0, 2], [1] [1, 3], [0, 1] [0, 1, 2, 3]."""
    new = rank > 1
    pg, world = begin(rank, size if new else 2, size, new)
    groups = []
    for founders, members in (([0], [0, 2]), ([1], [1, 3]), ([0, 1], [0, 1, 2, 3])):
        group = dist.new_group(members if new else founders, backend="mooncake-cpu", pg_options=pg.MooncakeBackendOptions(len(members), new))
        if rank in members:
            groups.append((group, founders, members))
    rows = [total(rank + 1, group)[0] for group, _, _ in groups]
    if new:
        pg.join_group(world)
    else:
        recover(pg, world, [2, 3])
    for group, founders, members in groups:
        if new:
            pg.join_group(group)
        else:
            recover(pg, group, list(range(len(founders), len(members))))
    t = torch.tensor([rank])
    dist.broadcast(t, group_src=3, group=groups[1][0])
    return rows, [(total(rank + 1, group)[0], state(group)[:2]) for group, _, _ in groups], int(t)


# ---- one for all ----


@program
def told(rank, size, back=False):
    """Only rank 0 asks whether rank 2 is ready, and tells the others."""
    pg, world = begin(rank, size, size, back)
    if back:
        pg.join_group(world)
        return total(1)[0]
    dist.barrier()
    if rank == 2:
        die()
    ready = torch.zeros(1)
    while not ready:
        if rank == 0:
            ready.fill_(pg.get_peer_state(world, [2])[0])
        dist.broadcast(ready, src=0)
        time.sleep(0.01)
    assert pg.activate_ranks(world, [2]).status == pg.ProposalStatus.Applied
    return total(1)[0]


# ---- after a departure ----


@program
def sends_after_an_exit(rank, size):
    """Rank 1 exits. The others exchange messages with everybody in one batch; then rank 0 and rank 2 run a collective."""
    pg, world = begin(rank, size)
    total(1)
    if rank == 1:
        signal().wait(["ready 0", "ready 2"])
        os._exit(0)
    signal().set(f"ready {rank}", "")
    signal().wait(["gone"])
    got = torch.tensor([-1])
    ops = [dist.P2POp(dist.isend, torch.tensor([rank]), 2 - rank), dist.P2POp(dist.irecv, got, 2 - rank)]
    if rank == 0:  # only this rank learns of the exit from a message
        ops.insert(0, dist.P2POp(dist.isend, torch.tensor([rank]), 1))
    works = dist.batch_isend_irecv(ops)
    for work in works:
        work.wait()
    results = [(pg.get_local_success(work), pg.get_failed_ranks_hint(work).tolist()) for work in works]
    return results, int(got), state()[0], total(1), total(1), state()


@program
def deactivates_itself(rank, size, poll, automatic):
    """The last rank deactivates itself and comes back, twice. The others only poll, or go straight to a collective."""
    pg, world = begin(rank, size, size, False, automatic, automatic)
    last, rows = size - 1, []
    for _ in range(2):
        total(1)
        if rank == last:
            pg.deactivate_ranks(world, [last])
            signal().wait([f"seen {len(rows)} {r}" for r in range(last)])
            pg.join_group(world)
            rows.append(None)
            continue
        while poll == "mask" and pg.get_active_ranks(world)[last] or poll == "peer" and pg.get_peer_state(world, [last])[0]:
            time.sleep(0.005)
        first = total(1) if poll == "none" else None
        seen = state()
        into = [None] * dist.get_world_size()
        first = first or total(1)
        dist.all_gather_object(into, rank)
        signal().set(f"seen {len(rows)} {rank}", "")
        rows.append((seen, first, into))
        recover(pg, world, [last])
    return rows, total(1)


@program
def short_forms(rank, size):
    """Functional collectives, the methods of the group that take single tensors, and a size that means the default."""
    from torch.distributed import _functional_collectives as functional

    pg, world = begin(rank, size, -1)
    mine, everyone = torch.tensor([rank + 1.0]), [r + 1.0 for r in range(size)]
    assert pg.get_active_ranks(world).tolist() == [1] * size
    assert functional.all_gather_single(mine, 0, world).tolist() == everyone
    assert functional.reduce_scatter_single(torch.tensor(everyone), "sum", 0, world).tolist() == [size * (rank + 1)]
    assert functional.all_reduce(mine, "sum", world).tolist() == [sum(everyone)]

    def result(method, *args, **named):
        method(t := mine.clone(), *args, **named).wait()
        return t.item()

    def parts():
        return [torch.tensor([x]) for x in everyone]

    assert result(world.allreduce) == sum(everyone)
    assert result(world.allreduce, op=dist.ReduceOp.MAX, timeout=timedelta(seconds=30)) == size
    assert result(lambda t: world.allreduce([t], dist.ReduceOp.MIN)) == 1
    assert result(world.broadcast, 1) == 2
    assert result(world.reduce, 1) == (sum(everyone) if rank == 1 else rank + 1)
    assert result(lambda t: world.scatter(t.zero_(), parts() if rank == 1 else [], 1)) == rank + 1
    assert result(world.reduce_scatter, parts()) == size * (rank + 1)
    world.allgather(into := [torch.zeros(1) for _ in everyone], mine).wait()
    assert torch.cat(into).tolist() == everyone
    world.gather(into := [torch.zeros(1) for _ in everyone] if rank == 1 else [], mine, 1).wait()
    assert rank != 1 or torch.cat(into).tolist() == everyone
    world.alltoall(into := [torch.zeros(1) for _ in everyone], parts()).wait()
    world.alltoall_base(whole := torch.zeros(size), torch.tensor(everyone), [], []).wait()
    assert torch.cat(into).tolist() == whole.tolist() == [rank + 1] * size
    world.barrier(timedelta(seconds=30)).wait()
