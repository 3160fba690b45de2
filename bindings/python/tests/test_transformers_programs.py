"""serry.transformers beside the rest of a program: its collectives, further models, adapters and mistakes."""

import contextlib
import fractions
import gc
import threading
import time
import warnings
import weakref
from concurrent.futures import ThreadPoolExecutor

import gpu_torch
import moe_programs
import pytest
import ranks
import serry
import torch
import torch.distributed as dist
from test_transformers import HOW, die, die_in, replicas_of, train

pytestmark = pytest.mark.serry


def await_replacement(folder):
    (folder / "replace").touch()
    while not serry.waiting():
        time.sleep(0.01)


def with_replacement(f, size, folder, *args, **how):
    """Returns the results of the survivors of rank 0, and then that of its replacement."""
    with ranks.Ranks(f, size, folder, *args, **HOW | how) as r:
        r.until((folder / "replace").exists, dead=[0])
        r.add(f, 0, folder, *args, SERRY_REJOIN="1")
        return r.results(dead=[0])[1:]


class Kept:
    def __init__(self, state):
        self.state_dict, self.load_state_dict = lambda: state, lambda _: None


MISTAKES = {
    "type": "is torch.bfloat16 .* here, and torch.float32",
    "calls": "calls next_step, but rank 0 saves the model",
    "barrier": "has just joined",
    "shape": r"embed_tokens.weight is torch.float32 \[72, 32\]",
    "head": "parameter 0 outside the model is .* here, and absent there",
    "replicas": "replicas is 1 here",
    "unloadable": "has a fractions.Fraction",
    "unsaveable": "cannot send the state",
}


def is_replaced_wrongly(rank, folder, mistake):
    import moe_models

    own, model = serry.joined().replacement and mistake, moe_models.make("mixtral")
    experts = serry.transformers.parallelize(model, replicas=1 if own == "replicas" else 2)
    assert experts.ranks == (0, 1, 2) and len(experts.local_experts) == (2 if own == "replicas" else 4)
    model.to(torch.bfloat16 if own == "type" else torch.float32).resize_token_embeddings(
        72 if own == "shape" else 64
    )
    optimizer = torch.optim.SGD([*model.parameters(), *[torch.zeros(1)] * (own == "head")])
    kept = Kept({"unloadable": fractions.Fraction(1, 2), "unsaveable": lambda: 0}.get(mistake))
    if own:
        experts.resume("not read")
        with pytest.raises(Exception, match=MISTAKES[own]):
            if own == "barrier":
                dist.barrier()
            model.save_pretrained(folder) if own == "calls" else experts.next_step(optimizer, kept)
        while not (folder / "done").exists():  # the others must not need this process to end
            time.sleep(0.01)
        return None
    while (step := experts.next_step(optimizer, kept)) < 3:
        with contextlib.suppress(serry.RankLost):
            if step == 1:
                await_replacement(folder)
            die() if rank == 0 else model(moe_models.batch(step)).logits.sum().backward()
            experts.reduce_gradients(1.0)
            optimizer.step()
    (folder / "done").touch()
    return experts.ranks


@pytest.mark.parametrize("mistake", [*list(MISTAKES)[:2], *map(ranks.long, list(MISTAKES)[2:])])
def test_a_replacement_that_differs_fails_alone(mistake, tmp_path):
    results = with_replacement(is_replaced_wrongly, 3, tmp_path, mistake, group_timeout=1000)
    assert results == [(1, 2), (1, 2), None]


def moves_late(rank, folder, to):
    import moe_models

    device = gpu_torch.device(rank) if to == "gpu" else "cpu"
    model = moe_models.make("mixtral").train()
    model.set_attn_implementation("eager")
    model.set_experts_implementation("eager")
    experts, batch, right = (
        serry.transformers.parallelize(model),
        moe_models.batch,
        moe_models.trained("mixtral", 4),
    )
    moe_models.batch = lambda step: batch(step).to(device)

    def before_step(step):
        if (rank, step) == (0, 1):
            die()
        if step == 2:
            await_replacement(folder)

    train(model.to(device) if to == "gpu" else torch.compile(model, backend="eager"), experts, 4, before_step)
    moe_models.compare([{name: t.cpu() for name, t in model.state_dict().items()}], right)
    return experts.ranks


@pytest.mark.long
@pytest.mark.parametrize("to", [pytest.param("gpu", marks=pytest.mark.gpu), "compiler"])
def test_a_model_that_moves_after_parallelize(to, tmp_path):
    how = {"env": gpu_torch.environment(), "preload": None} if to == "gpu" else {}
    assert (
        with_replacement(moves_late, 3, tmp_path, to, timeout=600, group_timeout=600, **how) == [(0, 1, 2)] * 3
    )


def brings_experts_back(rank, folder, old):
    import moe_models

    model, batch = moe_models.make("mixtral").requires_grad_(False), moe_models.batch(0)
    right, experts = model(batch).logits, serry.transformers.parallelize(model, replicas=1)
    if not serry.joined().replacement:
        ranks.die_last(0)
        with pytest.raises(serry.SourceLost):
            model(batch)
        await_replacement(folder)
    elif old:
        state = moe_models.make("mixtral", 1).state_dict()
        model.load_state_dict({name: t for name, t in state.items() if "experts" in name}, strict=False)
    with pytest.raises(serry.SourceLost) if old else contextlib.nullcontext():
        torch.testing.assert_close(model(batch).logits, right, rtol=1e-4, atol=1e-4)
    return experts.mean(rank)


@pytest.mark.parametrize("old", [False, True])
def test_only_unchanged_weights_restore_a_lost_expert(old, tmp_path):
    assert with_replacement(brings_experts_back, 2, tmp_path, old) == [0.5, 0.5]


def trains_two_models(rank, folder):
    """They share their embeddings and an optimizer, which also has sparse embeddings of its own."""
    import moe_models

    def build():
        one, other = moe_models.make("mixtral"), moe_models.make("qwen3_moe")
        other.model.embed_tokens = one.model.embed_tokens
        models = torch.nn.ModuleList([one, other, torch.nn.Embedding(64, 64, sparse=True)])
        groups = [{"params": models[:2].parameters(), "momentum": 0.9}, {"params": models[2].parameters()}]
        return models, torch.optim.SGD(groups, 0.05)

    def loss(models, x):
        return (models[0](x).logits - models[1](x).logits + models[2](x)).square().mean()

    whole, optimizer = build()
    for step in range(4):
        optimizer.zero_grad()
        loss(whole, moe_models.batch(step)).backward()
        optimizer.step()
    models, optimizer = build()
    warnings.filterwarnings("error", "serry")
    first, second = map(serry.transformers.parallelize, models[:2])
    while (step := first.next_step(optimizer)) < 4:
        with contextlib.suppress(serry.RankLost):
            if step == 2:
                await_replacement(folder)  # it must not enter in the middle of the loop
            assert second.next_step(optimizer) == step
            part, weight = first.share(moe_models.batch(step))
            die() if (rank, step) == (0, 1) else (weight * loss(models, part)).backward()
            first.reduce_gradients()
            second.reduce_gradients()
            optimizer.step()
    moe_models.compare([models.state_dict()], whole.state_dict())
    return first.ranks


def test_two_trained_models_that_share_tensors(tmp_path):
    assert with_replacement(trains_two_models, 3, tmp_path) == [(0, 1, 2)] * 3


def uses_the_default_group(rank, policy):
    import moe_models

    model = moe_models.make("mixtral")
    experts, optimizer = serry.transformers.parallelize(model), torch.optim.SGD(model.parameters())
    ranks.die_last(2)
    experts.next_step(optimizer)
    with pytest.raises(serry.RankLost) if policy else contextlib.nullcontext():
        dist.all_reduce(count := torch.ones(1))
        assert count == 2
    assert experts.mean(torch.tensor(4.0 * rank), weight=1 + 2 * rank) == 3
    if not policy:
        with pytest.raises(serry.RankLost) as caught:
            dist.all_gather_object([None] * 3, rank)
        assert caught.value.ranks == (2,)
        dist.all_gather_object(gathered := [None] * 3, rank)
        assert gathered == [0, 1, None]


@pytest.mark.parametrize("policy", ["", "raise"])
def test_a_repaired_loss_fails_a_gather_but_no_reduction(policy):
    with ranks.Ranks(uses_the_default_group, 3, policy, env={"SERRY_ON_FAILURE": policy}, **HOW) as r:
        r.results(dead=[2])
        assert r.output(0).count("collectives lack their parts") == (0 if policy else 2)


def generates_with_adapters(rank):
    """Rank 1 has its adapter switched off, and the ranks finish at different times."""
    import moe_models

    model = moe_programs.with_lora(moe_models.make("qwen3_moe"), experts=True)

    def logits():
        with model.disable_adapter() if rank == 1 else contextlib.nullcontext():
            return moe_models.generate(model, rank, 6 - rank)[1]

    right, experts = logits(), serry.transformers.parallelize(model)
    torch.testing.assert_close(undisturbed := logits(), right, rtol=1e-4, atol=1e-4)
    if rank == 2:
        die_in(experts._state.layers[1], 2)
    assert torch.equal(logits(), undisturbed) and experts.ranks == (0, 1)


def test_adapters_on_experts_stay_bit_identical():
    ranks.run(generates_with_adapters, 3, dead=[2], **HOW)


def trains_on_threads(rank):
    import moe_models

    models = [moe_models.make("qwen3_moe").train() for _ in range(2)]
    both = [serry.transformers.parallelize(model) for model in models]

    def run(index):
        def before_step(step):
            time.sleep(0.02 * ((rank + index + step) % 2))
            if (rank, step) == (2, 2):  # in the faster thread, because a model that has finished is not repaired
                die()

        train(models[index], both[index], 4, before_step)
        assert both[index].mean(index) == index
        return models[index].state_dict()

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(run, range(2)))


def test_models_train_on_a_thread_each():
    for states in zip(*ranks.run(trains_on_threads, 3, dead=[2], **HOW)[:2], strict=True):
        assert replicas_of(states, "qwen3_moe", 4, None) == {2}


def generates_on_threads(rank):
    import moe_models

    models, got = [moe_models.make("mixtral", seed) for seed in range(2)], {}
    right = {model: moe_models.generate(model, rank, 3 + rank)[0] for model in models}
    dropped = weakref.ref(serry.transformers.parallelize(moe_models.make("mixtral"))._state.model)
    for model in models:
        serry.transformers.parallelize(model, replicas=1)
    gc.collect()

    def generate(model):
        got[model] = moe_models.generate(model, rank, 3 + rank)[0]

    threads = [threading.Thread(target=generate, args=[model]) for model in models[:: 1 - 2 * rank]]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert got == right and dropped() is None


def test_models_on_threads_of_their_own_beside_gloo():
    ranks.run(generates_on_threads, 2, backend="gloo", env={"GLOO_SOCKET_IFNAME": "lo"}, **HOW)


def is_told(rank, folder):
    import moe_models
    import transformers

    model, batch = moe_models.make("mixtral"), moe_models.batch(0)
    experts, scale = (
        serry.transformers.parallelize(model, replicas=1),
        torch.tensor(1.0 + rank, requires_grad=True),
    )
    with pytest.raises(ValueError, match="Trainer.* cannot train a parallelized model"):
        transformers.Trainer(model, transformers.TrainingArguments(folder, use_cpu=True, report_to=[])).train()
    optimizer = torch.optim.SGD([*model.parameters(), scale])
    with pytest.warns(match="resume and replacements will fail.*fractions.Fraction"):
        experts.next_step(optimizer, Kept(fractions.Fraction(1, 2)))
    (scale * model(batch).logits).sum().backward()
    with pytest.raises(ValueError, match="start from different weights"):
        experts.reduce_gradients()
    experts.next_step(optimizer)
    model(batch).logits.sum().backward()
    experts.reduce_gradients()
    (stranger := torch.ones((), requires_grad=True)).backward()
    with pytest.warns(match="has not averaged. Pass it to next_step"):
        torch.optim.SGD([stranger]).step()
    with pytest.warns(match="step 0 was counted, but no optimizer has applied it"):
        experts.next_step(optimizer)
    with pytest.warns(match="outside the model differ between the ranks"):
        experts.save(folder)
    with pytest.warns(match="different numbers of labels"):
        assert experts.share(moe_programs.batch(0))[1] == 2 * (3 + rank) / 7
    with pytest.raises(ValueError, match="Adafactor cannot update"):
        experts.next_step(torch.optim.Adafactor(model.parameters()))
    with pytest.raises(RuntimeError, match="LoRA on experts must be applied before parallelize"):
        moe_programs.with_lora(model, experts=True)
    ranks.die_last(1)
    with pytest.raises(serry.SourceLost, match="Restart from the last checkpoint"):
        moe_models.generate(model, 0, 5)


def test_refusals_and_warnings(tmp_path):
    env = {"LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    ranks.run(is_told, 2, str(tmp_path), dead=[1], env=env, **HOW)


def checkpoints(_):
    import moe_models
    from torch.multiprocessing.reductions import StorageWeakRef

    gc.disable()
    model, seen, alive = moe_models.make("mixtral", num_hidden_layers=6).train(), [], []
    model.gradient_checkpointing_enable()
    for layer in serry.transformers.parallelize(model)._state.layers:

        def compute(*args, plain=layer.compute):
            alive.append(sum(not memory.expired() for memory in seen))
            results = plain(*args)
            seen.append(StorageWeakRef(results.untyped_storage()))
            return results

        layer.compute = compute
    model(moe_models.batch(0)).logits.sum().backward()
    return alive


def test_checkpointing_frees_each_layer_without_the_collector():
    assert ranks.run(checkpoints, 2, **HOW) == [[0] * 12] * 2


def test_parts_cover_a_batch():
    from serry.transformers._batches import divide

    samples = [{"id": i, "labels": [7] * (i % 4) + [-100]} for i in range(11)]
    for count, size in (11, None), (11, 1), (11, 3), (3, 2):
        for survivors in range(1, 6):
            parts = [divide(samples[:count], rank, survivors, size, True, True) for rank in range(survivors)]
            flat, total = sum(parts, []), sum(max(i % 4 - 1, 0) for i in range(count))
            assert len(set(map(len, parts))) == 1 and sum(weight for _, weight in flat) == pytest.approx(
                survivors
            )
            for part, weight in flat:
                assert 1 <= len(part) <= (size or count)
                assert weight == survivors * sum(sample["labels"][1:].count(7) for sample in part) / total
