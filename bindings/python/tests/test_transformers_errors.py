"""serry.transformers: an error on one rank, or in one batch, costs only that rank or that batch."""

import contextlib
import itertools
import os
import pathlib
import random
import signal
import sys
import threading

import pytest
import ranks
import serry
import torch
from test_transformers import HOW, die, replicas_of, train

pytestmark = pytest.mark.serry

FAILURES = (torch.OutOfMemoryError, serry.ep.StepFailed)


def fail(*_):
    raise torch.OutOfMemoryError("injected")


@contextlib.contextmanager
def failing(experts, condition):
    """Makes this rank's experts of the second layer raise for the rows that meet a condition."""
    layer = experts._state.layers[1]
    compute = layer.compute
    layer.compute = lambda *args: fail() if len(args[2]) and condition(args[2]) else compute(*args)
    yield
    layer.compute = compute


def once():
    calls = itertools.count()
    return lambda _: next(calls) == 0


def is_bad(rows):
    return rows.abs().max() > 1e4


def spoiling(model, wanted):
    """Makes one of this rank's tokens bad."""

    def spoil(_, args):
        return (args[0].index_fill(0, torch.tensor([0]), 1e5), *args[1:]) if wanted else None

    return model.model.layers[1].mlp.experts.register_forward_pre_hook(spoil)


def start(rank, replicas=2):
    """Returns a model, its experts, and a function that generates and checks every bit."""
    import moe_models

    model = moe_models.make("qwen3_moe")
    experts = serry.transformers.parallelize(model, replicas)
    undisturbed = moe_models.generate(model, rank, 4)[1]

    def answer(tolerance=0):
        torch.testing.assert_close(moe_models.generate(model, rank, 4)[1], undisturbed, rtol=0, atol=tolerance)

    return model, experts, answer


def raises_if(condition, kind=FAILURES, match="injected"):
    return pytest.raises(kind, match=match) if condition else contextlib.nullcontext()


def breaks(rank):
    """Rank 0 breaks while it generates, and rank 1 while it only serves."""
    _, experts, answer = start(rank)
    for victim in 0, 1:
        broken = rank == victim
        with raises_if(broken, torch.OutOfMemoryError), failing(experts, lambda _, b=broken: b), experts.serving():
            if rank != 1:
                answer()
        if broken:
            return None
    return experts.ranks


@pytest.mark.parametrize("backend", ["serry", ranks.long("gloo")])
def test_a_rank_with_broken_experts_leaves(backend):
    assert ranks.run(breaks, 4, backend=backend, **HOW) == [None, None, (2, 3), (2, 3)]


def stops_inside_a_step(rank):
    _, experts, answer = start(rank)
    if rank == 0:
        serry._native.load().Step.combine = lambda *_, **__: fail()
    with raises_if(rank == 0, torch.OutOfMemoryError):
        answer()
    return experts.ranks


def test_a_rank_without_memory_for_its_sums_leaves():
    assert ranks.run(stops_inside_a_step, 3, **HOW)[1:] == [(1, 2)] * 2


def stays(rank):
    model, experts, answer = start(rank)
    for condition in once(), lambda rows: len(rows) > 5:  # a transient error, and a lack of memory for several prompts
        with failing(experts, condition):
            answer()
    with failing(experts, lambda rows: len(rows) > 2):  # and for one prompt, whose last bits may then differ
        answer(tolerance=1e-5)
    for culprits in [0], [1], [2], [0, 2]:
        with failing(experts, is_bad), spoiling(model, rank in culprits), raises_if(rank in culprits):
            answer()
    with failing(experts, lambda _: True), raises_if(True):
        answer()
    with failing(experts, lambda _: True), experts.serving(), raises_if(rank == 0):
        if rank == 0:
            answer()
    with experts.serving():  # rank 1 leaves a pass between two layers
        if rank == 1:
            with model.model.layers[1].register_forward_pre_hook(fail), raises_if(True):
                answer()
        answer()
    return experts.ranks


def test_bad_batches_and_common_errors_remove_no_rank():
    assert ranks.run(stays, 3, **HOW) == [(0, 1, 2)] * 3


def dies_beside_bad_batches(rank, seed):
    model, experts, answer = start(rank)
    if rank == seed % 4:
        threading.Timer(random.Random(seed).uniform(0, 0.2), die).start()
    with failing(experts, is_bad), spoiling(model, rank < 2), experts.serving():
        while len(experts.ranks) == 4:
            with raises_if(rank < 2):
                answer()
    answer()
    assert len(experts.ranks) == 3


@pytest.mark.parametrize("seed", [0, *map(ranks.long, range(1, 30))])
def test_a_kill_while_batches_fail(seed):
    ranks.run(dies_beside_bad_batches, 4, seed, dead=[seed % 4], **HOW)


def is_the_last_holder(rank):
    _, experts, answer = start(rank, replicas=1)
    with failing(experts, lambda _: rank == 1), raises_if(True):
        answer()
    answer()


def test_a_last_holder_stays():
    ranks.run(is_the_last_holder, 2, **HOW)


def raises_while_serving(rank, seen):
    _, experts, answer = start(rank)
    with raises_if(rank == 1), experts.serving():
        if rank == 1:
            fail()
        while not pathlib.Path(seen).exists():
            answer()


def test_serving_shows_an_exception_at_once(tmp_path):
    with ranks.Ranks(raises_while_serving, 2, str(tmp_path / "seen"), **HOW) as r:
        r.until(lambda: "OutOfMemoryError: injected" in r.output(1))
        assert "they need its experts" in r.output(1)
        (tmp_path / "seen").touch()
        r.results()


def exit_soon(seed):
    """The signal is repeated, because Python ignores an exception in a finalizer."""

    def send():
        threading.Event().wait(random.Random(seed).uniform(0, 0.2))
        while True:
            os.kill(os.getpid(), signal.SIGTERM)
            threading.Event().wait(20)

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    threading.Thread(target=send, daemon=True).start()


def is_terminated(rank, seed):
    import moe_models

    model, experts, answer = start(rank)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    if rank == seed % 3:
        exit_soon(seed)
    while len(experts.ranks) == 3:
        if seed % 2:
            experts.next_step(optimizer)
            with contextlib.suppress(serry.RankLost):
                model(moe_models.batch(0)).logits.mean().backward()
                experts.reduce_gradients()
                optimizer.step()
        else:
            answer()
    answer()


@pytest.mark.parametrize("seed", [0, 1, *map(ranks.long, range(2, 40))])
def test_a_handler_that_exits_is_a_loss(seed):
    ranks.run(is_terminated, 3, seed, dead=[seed % 3], **HOW)


def errs_in_training(rank, how, checkpointing):
    import moe_models

    model = moe_models.make("qwen3_moe").train()
    if checkpointing:
        model.gradient_checkpointing_enable({"use_reentrant": False})
    experts, stack, layer = serry.transformers.parallelize(model), contextlib.ExitStack(), model.model.layers[1]

    def fails_in_backward(rows):
        rows.register_hook(fail)

    def before_step(step):
        if rank != 0 or step != 2:
            return
        if how == "early":
            with layer.register_forward_pre_hook(fail), raises_if(True):
                model(moe_models.batch(0))
        else:
            conditions = {"forward": lambda _: True, "backward": fails_in_backward, "transient": once()}
            stack.enter_context(failing(experts, conditions[how]))

    error = (serry.Evicted, "layer 0, but the majority .* layer 1") if how == "early" else (torch.OutOfMemoryError,)
    with raises_if(rank == 0 and how != "transient", *error):
        train(model, experts, 5, before_step)
        return model.state_dict()
    return None


@pytest.mark.parametrize("checkpointing", [False, ranks.long(True)])
@pytest.mark.parametrize("how", ["forward", "backward", "early"])
def test_training_loses_only_the_rank_that_errs(how, checkpointing):
    states = ranks.run(errs_in_training, 3, how, checkpointing, **HOW)
    assert replicas_of(states[1:], "qwen3_moe", 5) == {2}


def test_training_outlasts_a_transient_error():
    assert replicas_of(ranks.run(errs_in_training, 3, "transient", False, **HOW), "qwen3_moe", 5) == {2}


def skips_a_batch(rank):
    import moe_models

    model = moe_models.make("qwen3_moe").train()
    experts = serry.transformers.parallelize(model)
    with failing(experts, is_bad), spoiling(model, rank == 1), raises_if(True):
        model(moe_models.batch(0))
    model.gradient_checkpointing_enable({"use_reentrant": False})
    with failing(experts, once()), raises_if(True):
        model(moe_models.batch(0))
    train(model, experts, 3)
    assert experts.ranks == (0, 1, 2)
    return model.state_dict()


def test_a_bad_batch_fails_a_training_step_on_all_ranks():
    assert replicas_of(ranks.run(skips_a_batch, 3, **HOW), "qwen3_moe", 3) == {2}


def is_out_of_phase(rank, folder):
    import moe_models
    import transformers

    whole, batch = moe_models.make("qwen3_moe"), moe_models.batch(0)
    if rank == 0:
        whole.save_pretrained(folder)
    torch.distributed.barrier()
    config = transformers.DistributedConfig(tp_size=2, ep_size=2, ep_implementation="serry")
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, distributed_config=config)
    with torch.no_grad():
        with pytest.raises(serry.ep.StepFailed) as caught:
            model.model.layers[rank].mlp(torch.ones(1, 4, 32))
        assert caught.value.field == "Layer"
        torch.testing.assert_close(model(batch).logits, whole(batch).logits)


def test_the_ep_implementation_compares_layers(tmp_path):
    ranks.run(is_out_of_phase, 2, str(tmp_path), env={"LOCAL_WORLD_SIZE": "2"}, **HOW)
