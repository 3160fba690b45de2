"""What serry.weights promises about runs, jobs and the worker's model."""

import multiprocessing
import os
import random
import signal

import pytest
import ranks
import torch
import torch.distributed as dist
from serry.weights import NoHolder, Publisher, Receiver, Slice

pytestmark = pytest.mark.serry

QUIET = {"stall": 60, "progress": False}


def same(model, other):
    torch.testing.assert_close(dict(model.state_dict()), dict(other.state_dict()), rtol=0, atol=0)


def linear_pair(tied):
    model = torch.nn.Sequential(torch.nn.Linear(8, 8, bias=False), torch.nn.Linear(8, 8, bias=False))
    if tied:
        model[1].weight = model[0].weight
    return model


def modules():
    trained, served, stale = linear_pair(True), linear_pair(False), linear_pair(False)
    with Publisher(trained, **QUIET) as publisher, Receiver(served, peers=publisher.address, **QUIET) as receiver:
        by_alias = Receiver(stale.state_dict(), peers=publisher.address, **QUIET)
        by_parameter = Receiver(stale.named_parameters(), peers=publisher.address, **QUIET)
        publisher.publish(1, trained)
        receiver.fetch(), receiver.wait()
        assert receiver.status.received_bytes == trained[0].weight.nbytes and receiver.switch() == 1
        same(served, trained)

        kept = served.state_dict()  # so that the new memory is at other addresses
        served.double().float(), stale.double().float()
        for other in by_alias, by_parameter:
            with pytest.raises(ValueError, match="has moved"):
                other.update()
        trained[1].weight = torch.nn.Parameter(torch.ones(8, 8))
        publisher.publish(2, trained)
        assert receiver.update() == 2 and not torch.equal(kept["1.weight"], served[1].weight)
        same(served, trained)

        storage = served[0].weight.untyped_storage()
        storage.resize_(0)
        with pytest.raises(ValueError, match="'0.weight' has been freed"):
            receiver.update()
        assert receiver.version == 0
        storage.resize_(8 * 8 * 4)
        assert receiver.update() == 2
        same(served, trained)

        served[1].weight = served[0].weight
        with pytest.raises(ValueError, match="are tied here"):
            receiver.update()
        served.half()
        with pytest.raises(ValueError, match="have changed"):
            receiver.update()

    flat = torch.ones(100)
    for view in flat[36:].view(8, 8), flat[36:].view(8, 8).T:
        with Publisher({"w": view}, **QUIET) as publisher, pytest.raises(ValueError, match="'w' has been freed"):
            flat.untyped_storage().resize_(0)
            publisher.publish(1, {"w": view})
        flat.untyped_storage().resize_(400)


def jobs():
    def weights(value):
        return {"w": torch.full((4,), value)}

    with Publisher(weights(0.0), job="one", **QUIET) as first:
        address, leftover = first.address, Receiver(old := weights(0.0), peers=first.address, job=" one", **QUIET)
        first.publish(500, weights(1.0))
        assert leftover.update() == 500
    with Publisher(weights(0.0), listen=address, job=2, **QUIET) as second:
        second.publish(1, weights(2.0))
        assert leftover.update() == 500 and old["w"][0] == 1
        with pytest.raises(NoHolder, match='belongs to the job "2"'):
            leftover.update(1)
        assert Receiver(new := weights(0.0), peers=[address, leftover.address], job=2, **QUIET).update() == 1 and new["w"][0] == 2


def whole_versions():
    model = {"a": torch.ones(4), "b": torch.ones(4)}
    with Publisher(model, **QUIET) as publisher:
        stage, whole = (Receiver(t, peers=publisher.address, **QUIET) for t in ({"a": torch.zeros(4)}, None))
        publisher.publish(1, model)
        assert stage.update() == 1
    with pytest.raises(NoHolder, match='"b"'):
        whole.update(peers=stage.address)
    for names, error in ("a", None), ("ab", 'has a tensor "b"'):
        with Publisher(tensors := {name: model[name] for name in names}, peers=whole.address, **QUIET) as publisher:
            publisher.publish(1, tensors)
            if error is None:
                assert whole.update() == 1 and list(dict(whole.tensors())) == ["a"]
            else:
                with pytest.raises(ValueError, match=error):
                    whole.update()


def all_calls(rank):
    modules(), jobs(), whole_versions()


def test_modules_jobs_and_whole_versions():
    ranks.run(all_calls, 1, group=False)


def fsdp(rank):
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import DTensor, Partial, init_device_mesh

    def make(seed):
        torch.manual_seed(seed)
        model = torch.nn.Sequential(torch.nn.Embedding(5, 4), torch.nn.Linear(4, 5), torch.nn.Linear(5, 1))  # uneven and empty shards
        model[1].weight = model[0].weight
        return model

    mesh, peers = init_device_mesh("cpu", (2,)), [None, None]
    trained, whole, sharded = fully_shard(make(0), mesh=mesh), make(1), fully_shard(make(2), mesh=mesh)
    with Publisher(trained.state_dict(), rank=rank, ranks=2, **QUIET) as publisher:
        dist.all_gather_object(peers, publisher.address)
        publisher.publish(1, trained.state_dict())
        with Receiver(whole, peers=peers, **QUIET) as first, Receiver(sharded, peers=peers, **QUIET) as second:
            assert first.update(1, wait=60) == second.update(1, dist.group.WORLD, wait=60) == 1
            same(whole, make(0))
            torch.testing.assert_close({k: t.full_tensor() for k, t in sharded.state_dict().items()}, dict(whole.state_dict()))
    with pytest.raises(ValueError, match="not a slice"):
        Publisher({"w": DTensor.from_local(torch.ones(2), mesh, [Partial()])})


def test_dtensors():
    ranks.run(fsdp, 2)


ROWS, COLUMNS = 64, 48


def weights_of(run, number):
    """Each row says which run and number it is of. Most other elements stay the same, so that deltas are sent."""
    t = torch.arange(ROWS * COLUMNS, dtype=torch.float32).view(ROWS, COLUMNS) + run
    t[:, 0], t[:, 1] = run, number
    return t


class Trainer:
    def __init__(self, rank, peers, options):
        self.rank, self.publisher = rank, None
        self.open(peers, options)

    def open(self, peers, options):
        if self.publisher:
            self.publisher.close()
        self.publisher = Publisher(self.half(0, 0), rank=self.rank, ranks=2, peers=peers, **options, **QUIET)
        self.address = self.publisher.address
        return self.address

    def half(self, run, number):
        return {"weight": Slice(weights_of(run, number).chunk(2)[self.rank], (ROWS, COLUMNS), (self.rank * ROWS // 2, 0))}

    def publish(self, run, number):
        self.publisher.publish(number, self.half(run, number))


class Worker:
    def __init__(self, peers, options):
        self.model = torch.nn.Linear(COLUMNS, ROWS, bias=False)
        self.receiver = Receiver(self.model, peers=peers, **options, **QUIET)
        self.address = self.receiver.address

    def update(self, number):
        """Returns the run and the number that it reports, after checking that the model is exactly that."""
        try:
            version = self.receiver.update(number)
        except NoHolder:
            return None
        run = int(self.model.weight.data[0, 0])
        assert torch.equal(self.model.weight, weights_of(run, version)), (version, self.model.weight.data[:, :2].unique(dim=0))
        return run, version

    def fetch(self):
        self.receiver.fetch()

    def sleep(self, move):
        self.model.weight.data = torch.zeros(ROWS, COLUMNS) if move else self.model.weight.data.zero_()


class Remote:
    """An object in a process of its own, which ends with its parent."""

    pipes = []

    def __init__(self, kind, *arguments):
        self.pipe, other = multiprocessing.Pipe()
        self.pipes.append(self.pipe)
        self.process = multiprocessing.get_context("fork").Process(target=self._serve, args=(other, kind, arguments), daemon=True)
        self.process.start()
        other.close()
        self.address = self.pipe.recv()

    def _serve(self, pipe, kind, arguments):
        for inherited in self.pipes:
            inherited.close()
        served = kind(*arguments)
        pipe.send(served.address)
        while True:
            name, *arguments = pipe.recv()
            pipe.send(getattr(served, name)(*arguments))

    def __call__(self, *call):
        self.pipe.send(call)
        return self.pipe.recv()

    def kill(self):
        os.kill(self.process.pid, signal.SIGKILL)
        self.process.join()


def history(_, seed, named):
    rng, run, number, published, events = random.Random(seed), 1, 0, set(), set()
    job = {"job": "test"} if named else {}

    def options():
        return job | {"run": run} if named else {}

    def addresses():
        return [node.address for node in (*trainers, *workers)]

    def check(i, wanted=None):
        if (got := workers[i]("update", wanted)) is not None:
            assert got in published and got >= newest[i], (got, newest[i], run, number)
            newest[i] = got
        return got

    trainers = [Remote(Trainer, 0, [], options())]
    trainers.append(Remote(Trainer, 1, [trainers[0].address], options()))
    workers, newest = [Remote(Worker, [trainers[0].address], job) for _ in range(3)], [(0, 0)] * 3
    for count in range(200):
        event = rng.choice(["rollback", "restart", "kill", "sleep", "sleep", "fetch", *[None] * 14]) if count else None
        first, i = rng.randrange(2), rng.randrange(3)
        events.add(event)
        number += 1
        if event == "rollback":  # often to the number that the surviving rank still offers
            run, number = run + 1, max(1, number - rng.choice([1, 1, 2, 4]))
        if event in ("rollback", "restart"):
            trainers[first].kill()
            check(i)
            trainers[first] = Remote(Trainer, first, addresses(), options())
        if event in ("kill", "fetch"):
            workers[i]("fetch")
        if event == "kill":
            workers[i].kill()
            workers[i], newest[i] = Remote(Worker, [trainers[rng.randrange(2)].address], job), (0, 0)
        if event == "sleep":
            workers[i]("sleep", rng.random() < 0.5)
            check(i)
        trainers[first]("publish", run, number)
        check(rng.randrange(3))
        if event == "rollback":
            trainers[1 - first].address = trainers[1 - first]("open", addresses(), options())
            check(rng.randrange(3))
        trainers[1 - first]("publish", run, number)
        published.add((run, number))
        for i in rng.sample(range(3), rng.randint(1, 3)):  # the others stay behind, some in an abandoned run
            assert check(i, rng.choice([None, number])) == (run, number)
    for node in *trainers, *workers:
        node.kill()
    assert len(events) == 6


@pytest.mark.parametrize(("seed", "named"), [(0, False), *(ranks.long(seed, seed % 2 == 1) for seed in range(1, 6))])
def test_every_reported_version_is_exact(seed, named):
    ranks.run(history, 1, seed, named, group=False, timeout=300)
