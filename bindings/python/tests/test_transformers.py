"""serry.transformers: generation and training with tiny models equal those of one process, through kills and replacements."""

import contextlib
import copy
import os
import pathlib
import random
import re
import signal
import threading
import time

import pytest
import ranks
import serry
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

pytestmark = pytest.mark.serry

HOW = {"preload": "warm_transformers", "timeout": 240}
GUIDE = pathlib.Path(__file__).parents[3] / "docs/guides/transformers.md"
KINDS = ["qwen3_moe", ranks.long("mixtral"), ranks.long("gpt_oss")]


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def die_in(layer, calls):
    """Kills this rank between a dispatch and its combine, at one of the next calls of a layer."""
    compute, left = layer.compute, [calls]

    def counted(*args):
        left[0] -= 1
        return compute(*args) if left[0] else die()

    layer.compute = counted


def generates(rank, kind, folder):
    """Rank 0 dies, and is replaced. Then rank 1 dies, which the replacement survives only if it has got its experts."""
    import moe_models

    model, replacement = moe_models.make(kind), serry.joined().replacement
    wanted = [moe_models.generate(model, 10 * rank + i, 4 + 3 * rank) for i in range(2)]
    experts = serry.transformers.parallelize(model)
    assert len(experts.local_experts) == 4 == len(model.model.layers[0].mlp.experts.down_proj)
    with experts.serving():
        undisturbed = [moe_models.generate(model, 10 * rank + i, 4 + 3 * rank) for i in range(2)]
    for (tokens, logits), (right_tokens, right_logits) in zip(undisturbed, wanted, strict=True):
        assert tokens == right_tokens
        torch.testing.assert_close(logits, right_logits, rtol=1e-4, atol=1e-4)

    def again():
        assert torch.equal(moe_models.generate(model, 10 * rank, 4 + 3 * rank)[1], undisturbed[0][1])

    if not replacement:
        if rank == 0:
            die_in(experts._state.layers[1], 3)
        again()
        assert experts.ranks == (1, 2) and len(experts.local_experts) == 6
        pathlib.Path(folder, f"repaired{rank}").touch()
        with experts.serving():
            while experts.ranks != (0, 1, 2):
                again()
        assert len(experts.local_experts) == 4
    if rank == 1:
        die_in(experts._state.layers[0], 2)
    again()
    return experts.ranks


@pytest.mark.parametrize("kind", KINDS)
def test_generation_through_a_kill_and_a_replacement(kind, tmp_path):
    with ranks.Ranks(generates, 3, kind, str(tmp_path), **HOW) as r:
        r.until(lambda: len(list(tmp_path.glob("repaired*"))) == 2, dead=[0])
        r.add(generates, 0, kind, str(tmp_path), SERRY_REJOIN="1")
        assert r.results(dead=[0, 1]) == [None, None, (0, 2), (0, 2)]


def granite(rank, folder, wanted=None, both_holders=False):
    """In float32, where the order of a sum changes no token. Without wanted, it is the single process, and returns that."""
    import transformers

    name, prompts = "ibm-granite/granite-3.1-1b-a400m-instruct", ["The capital of France is", "Water boils at", "The opposite of hot is"]
    with serry.transformers.own_experts() if wanted else contextlib.nullcontext():
        model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)

    def answer(i):
        return tokenizer.decode(model.generate(**tokenizer(prompts[i], return_tensors="pt"), max_new_tokens=6)[0])

    if not wanted:
        return [answer(i) for i in range(3)]
    experts = serry.transformers.parallelize(model)
    if both_holders:
        if rank < 2:
            die_in(experts._state.layers[12], 3)
        return answer(rank), len(experts.local_experts)
    if rank == 0 and not serry.joined().replacement:
        die_in(experts._state.layers[12], 3)
    with experts.serving():
        assert answer(rank) == wanted[rank]
        pathlib.Path(folder, f"answered{rank}").touch()
        while len(experts.ranks) < 3:
            assert answer(rank) == wanted[rank]
    return len(experts.local_experts)


@pytest.mark.long
def test_granite_through_a_kill_and_a_replacement(tmp_path):
    how = HOW | {"timeout": 1800, "group_timeout": 1800}
    (wanted,) = ranks.run(granite, 1, str(tmp_path), **how)
    assert "Paris" in wanted[0]
    with ranks.Ranks(granite, 3, str(tmp_path), wanted, **how) as r:
        r.until(lambda: len(list(tmp_path.glob("answered*"))) == 2, dead=[0])
        r.add(granite, 0, str(tmp_path), wanted, SERRY_REJOIN="1")
        assert sum(r.results(dead=[0])[1:]) == 2 * 32
    assert ranks.run(granite, 3, str(tmp_path), wanted, True, dead=[0, 1], **how)[2] == (wanted[2], 32)


def granite_keeps_its_logits(rank, folder, dtype):
    """Rank 0 dies within a step, and is replaced. Its replacement must get the logits that it had."""
    import transformers

    name, saved = "ibm-granite/granite-3.1-1b-a400m-instruct", pathlib.Path(folder, f"logits{rank}")
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=dtype)
    experts, replacement = serry.transformers.parallelize(model), serry.joined().replacement
    prompts = torch.randint(1000, 9000, (1 + 2 * rank, 7), generator=torch.Generator().manual_seed(rank))

    def logits():
        options = {"max_new_tokens": 6, "min_new_tokens": 6, "output_logits": True, "return_dict_in_generate": True}
        return torch.cat(model.generate(prompts, attention_mask=torch.ones_like(prompts), **options).logits)

    if not replacement:
        torch.save(logits(), saved)
    if rank == 0 and not replacement:
        die_in(experts._state.layers[12], 3)
    with experts.serving():
        assert torch.equal(logits(), torch.load(saved))
        pathlib.Path(folder, f"answered{rank}").touch()
        while not pathlib.Path(folder, "answered0").exists():
            assert torch.equal(logits(), torch.load(saved))
    return len(experts.ranks)


@pytest.mark.long
@pytest.mark.parametrize(("dtype", "size"), [(torch.bfloat16, 3), (torch.float32, 3), (torch.bfloat16, 2)])
def test_granite_keeps_its_logits_through_a_kill_and_a_replacement(dtype, size, tmp_path):
    how = HOW | {"timeout": 1800, "group_timeout": 1800}
    with ranks.Ranks(granite_keeps_its_logits, size, str(tmp_path), dtype, **how) as r:
        r.until(lambda: len(list(tmp_path.glob("answered*"))) == size - 1, dead=[0])
        r.add(granite_keeps_its_logits, 0, str(tmp_path), dtype, SERRY_REJOIN="1")
        assert r.results(dead=[0])[1:] == [size] * size


def reads_lost_experts(rank, folder, change):
    """Each expert has one replica. Ranks 0 and 1 die in turn."""
    import moe_models
    import transformers

    with serry.transformers.own_experts(1) if rank % 2 else contextlib.nullcontext():
        model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    experts = serry.transformers.parallelize(model, replicas=1)
    with experts.serving():
        want = moe_models.generate(model, 0, 5)[1]
    if change == "files" and rank == 0:
        moe_models.make(model.config.model_type, 1).save_pretrained(folder + "/new")
        os.replace(folder + "/new/model.safetensors", folder + "/model.safetensors")
    elif change == "experts":
        model.model.layers[0].mlp.experts.down_proj.data[:, 0, 0] += 1
    experts.mean(0)
    for victim in 0, 1:
        if rank == victim:
            die_in(experts._state.layers[1], 2)
        with pytest.raises(serry.SourceLost) if change else contextlib.nullcontext():
            assert torch.equal(moe_models.generate(model, 0, 5)[1], want)
        if change:
            return None
    return experts.ranks, len(experts.local_experts)


@pytest.mark.parametrize(("kind", "change"), [("qwen3_moe", None), ("qwen3_moe", "files"), ("mixtral", "experts"), ("gpt_oss", None)])
def test_lost_experts_are_read_again_unless_they_have_changed(kind, change, tmp_path):
    ranks.run(writes_checkpoint, 1, kind, str(tmp_path), **HOW)
    results = ranks.run(reads_lost_experts, 3, str(tmp_path), change, dead=[0] if change else [0, 1], **HOW)
    assert results[2] == (None if change else ((2,), 6))


def writes_checkpoint(rank, kind, folder):
    import moe_models

    moe_models.make(kind).save_pretrained(folder)


def loses_experts(rank):
    import moe_models

    model = moe_models.make("qwen3_moe")
    serry.transformers.parallelize(model, replicas=1)
    ranks.die_last(1)
    for _ in range(2):
        with pytest.raises(serry.SourceLost, match=r"experts \[3, 4, 5\] have no replica left"):
            moe_models.generate(model, 0, 20)


def test_no_output_lacks_an_expert():
    ranks.run(loses_experts, 2, dead=[1], **HOW)


def train(model, experts, steps, before_step=lambda step: None, max_norm=None):
    """Runs the loop of the guide."""
    import moe_models

    optimizer, scheduler = moe_models.optimize(model)

    class Batches:
        def __getitem__(self, step):
            before_step(step)
            return dict.fromkeys(["input_ids", "labels"], moe_models.batch(step))

    scope = {"contextlib": contextlib, "serry": serry, "model": model, "experts": experts, "steps": steps, "batches": Batches()}
    scope |= {"optimizer": optimizer, "scheduler": scheduler}
    loop = re.search(r"(?s)```python\n(while \(step := .*?)```", GUIDE.read_text())[1]
    exec(loop.replace("max_norm=1.0", f"max_norm={max_norm}"), scope)
    return optimizer


def trains_with_kills(rank, seed):
    """Two of four ranks die at random times, the second one after the repair. Two that die together could take an expert with them."""
    import moe_models

    chance, kind = random.Random(seed), list(moe_models.KINDS)[seed % 3]
    victims, first = chance.sample(range(4), 2), chance.randrange(8)
    model = moe_models.make(kind).train()
    if seed % 2:
        model.gradient_checkpointing_enable({"use_reentrant": seed % 4 == 3})
    experts, began, fractions = serry.transformers.parallelize(model), [time.monotonic()], [chance.random() for _ in victims]

    def before_step(step):
        began.append(time.monotonic())
        if rank in victims and step >= first + 5 * (turn := victims.index(rank)) and len(experts.ranks) == 4 - turn:
            threading.Timer(fractions[turn] * (began[-1] - began[-2]), die).start()
        if rank in victims and step == 19:
            time.sleep(60)

    train(model, experts, 20, before_step, max_norm=0.5 if seed % 5 == 0 else None)
    return model.state_dict(), experts.ranks


def compares(_, states, *arguments):
    import moe_models

    return moe_models.compare(states, moe_models.trained(*arguments))


def replicas_of(states, *arguments):
    """Compares the states with those of one process that trains, and returns how many replicas the experts have."""
    return ranks.run(compares, 1, states, *arguments, group=False, **HOW)[0]


@pytest.mark.parametrize("seed", [0, *map(ranks.long, range(1, 20))])
def test_training_with_random_kills(seed):
    victims = random.Random(seed).sample(range(4), 2)
    results = [result for result in ranks.run(trains_with_kills, 4, seed, dead=victims, **HOW) if result]
    assert [active for _, active in results] == [tuple(sorted(set(range(4)) - set(victims)))] * 2
    kind = ["qwen3_moe", "mixtral", "gpt_oss"][seed % 3]
    assert replicas_of([state for state, _ in results], kind, 20, 0.5 if seed % 5 == 0 else None) == {2}


def trains_and_is_replaced(rank, folder):
    import moe_models

    model = moe_models.make("gpt_oss").train()
    experts = serry.transformers.parallelize(model)

    def before_step(step):
        if rank == 0 and step == 2 and not serry.joined().replacement:
            model.model.embed_tokens.weight.register_hook(lambda _: die())
        if step == 5:
            pathlib.Path(folder, f"waiting{rank}").touch()
            while not serry.waiting():
                time.sleep(0.01)

    train(model, experts, 10, before_step)
    assert experts.ranks == (0, 1, 2)
    return model.state_dict()


def test_a_replacement_gets_the_state_of_the_training(tmp_path):
    with ranks.Ranks(trains_and_is_replaced, 3, str(tmp_path), env={"SERRY_ON_FAILURE": "stop"}, **HOW) as r:
        r.until(lambda: len(list(tmp_path.glob("waiting*"))) == 2, dead=[0])
        r.add(trains_and_is_replaced, 0, str(tmp_path), SERRY_REJOIN="1")
        assert replicas_of(r.results(dead=[0])[1:], "gpt_oss", 10) == {2}


def saves(rank, kind, folder):
    """The rank that writes dies while it does."""
    import moe_models

    model = moe_models.make(kind).train()
    experts = serry.transformers.parallelize(model)
    train(model, experts, 5)
    dcp.save(model.state_dict(), checkpoint_id=f"{folder}/dcp")
    if rank == 0:
        torch.save = lambda *_: die()
    experts.save(f"{folder}/step 5")
    model.save_pretrained(f"{folder}/plain")


def resumes(rank, kind, folder):
    import moe_models
    import transformers

    whole = transformers.AutoModelForCausalLM.from_pretrained(f"{folder}/plain").state_dict()
    assert moe_models.compare([whole], moe_models.trained(kind, 5)) == set()
    with serry.transformers.own_experts():
        model = transformers.AutoModelForCausalLM.from_pretrained(f"{folder}/step 5").train()
    assert len(model.model.layers[0].mlp.experts.down_proj) <= 4
    with pytest.raises(RuntimeError, match="only its own experts"):
        model(moe_models.batch(0))
    with pytest.raises(RuntimeError, match="only some experts"):
        model.save_pretrained(f"{folder}/half")
    experts = serry.transformers.parallelize(model)
    experts.resume(f"{folder}/step 5")

    other = moe_models.make(kind, seed=1)
    other_experts = serry.transformers.parallelize(other, replicas=1)
    with pytest.raises(ValueError, match="belongs to other weights"):
        other_experts.resume(f"{folder}/step 5")
    dcp.load(state := other.state_dict(), checkpoint_id=f"{folder}/dcp")
    other.load_state_dict(state)
    moe_models.compare([other.state_dict()], whole)

    with pytest.raises(ValueError, match=r"got \['SGD'\], but the state of the training is for \['AdamW', 'StepLR'\]"):
        experts.next_step(torch.optim.SGD(model.parameters()))
    train(model, experts, 10)
    model.save_pretrained(f"{folder}/plain")
    return model.state_dict()


@pytest.mark.parametrize("kind", KINDS)
def test_saving_and_loading_with_other_ranks(kind, tmp_path):
    ranks.run(saves, 3, kind, str(tmp_path), dead=[0], **HOW)
    assert replicas_of(ranks.run(resumes, 4, kind, str(tmp_path), **HOW), kind, 10) == {2}


def resumes_the_fixture(rank):
    import transformers

    folder = pathlib.Path(__file__).with_name("testdata") / "training-1"
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    experts, optimizer = serry.transformers.parallelize(model, replicas=1), torch.optim.AdamW(model.parameters())
    experts.resume(folder)
    assert experts.next_step(optimizer) == 2 and optimizer.param_groups[0]["lr"] == 0.01
    saved = torch.load(folder / "serry_training.pt")["state"]
    for name, p in model.named_parameters():
        whole = saved[name]["exp_avg"]
        assert whole.any() and torch.equal(optimizer.state[p]["exp_avg"], whole[experts.local_experts] if "experts" in name else whole)


def test_the_first_format_of_the_training_state_opens():
    ranks.run(resumes_the_fixture, 2, **HOW)


def makes_mistakes(rank):
    import moe_models
    import transformers

    parallelize, batch = serry.transformers.parallelize, moe_models.batch(0)
    with pytest.raises(ValueError, match="no module with the experts interface"):
        parallelize(torch.nn.Linear(1, 1))
    with pytest.raises(ValueError, match="have different weights"):
        parallelize(moe_models.make("mixtral", seed=rank))
    with pytest.raises(ValueError, match="rank 1 has replicas=2"):
        parallelize(moe_models.make("mixtral"), replicas=1 + rank)
    model = moe_models.make("mixtral").train()
    experts, optimizer = parallelize(model), torch.optim.SGD(model.parameters(), 0.1)
    with pytest.raises(ValueError, match="parallelized already"):
        parallelize(model)
    with pytest.raises(ValueError, match="would overwrite each rank's experts"):
        torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(model))
    with pytest.raises(RuntimeError, match="rank 0 is in a forward pass with gradients.*rank 1 calls next_step"):
        experts.next_step(optimizer) if rank else model(batch)

    model(batch, labels=batch).loss.backward()
    with pytest.raises(RuntimeError, match="call experts.reduce_gradients"):
        optimizer.step()
    with pytest.raises(RuntimeError, match="only this rank's experts"):
        optimizer.state_dict()
    experts.reduce_gradients()
    with pytest.raises(RuntimeError, match="call save after the optimizer's"):
        experts.save("unused")
    optimizer.step()
    (model(batch, labels=batch).loss + sum(p.square().sum() for p in model.parameters())).backward()
    with pytest.raises(RuntimeError, match="the loss uses model.layers.0.mlp.experts.* directly"):
        experts.reduce_gradients()
    with pytest.raises(RuntimeError, match="rank 1 calls next_step.*rank 0 saves the model"):
        experts.next_step(optimizer) if rank else model.model.save_pretrained("unused")
    with pytest.raises(TypeError, match="cannot be copied"):
        copy.deepcopy(model)

    part, weight = experts.share(transformers.BatchEncoding({"input_ids": batch, "labels": batch}))
    assert torch.equal(part["labels"], batch[3:] if rank else batch[:3]) and weight == 2 * len(part["input_ids"]) / 7
    for unclear in (batch, batch), [batch, batch], {"ids": batch, "other": batch[1:]}, batch[:1]:
        with pytest.raises(ValueError, match="serry.transformers"):
            experts.share(unclear)

    experts.next_step(optimizer)
    if rank == 0:  # the other rank serves this pass from its next call
        with torch.no_grad():
            model(batch)
    experts.next_step(optimizer)
    model.lm_head.weight.data += rank
    model(batch, labels=batch).loss.backward()
    with pytest.warns(UserWarning, match="drifted apart"):
        experts.reduce_gradients()

    ranks.die_last(1)
    with pytest.raises(serry.RankLost, match="call next_step"):
        for _ in range(1000):
            model(batch)
    assert serry.failure().ranks == (1,)
    with pytest.raises(RuntimeError, match="after a loss, call experts.next_step"):
        model(batch)


def test_mistakes_raise():
    ranks.run(makes_mistakes, 2, dead=[1], **HOW)


def trains_only_experts(rank):
    """The batch is so small that some ranks get no rows, and nothing else of theirs has a gradient."""
    import moe_models

    def step(model, reduce):
        for name, p in model.named_parameters():
            p.requires_grad_("layers.0.mlp.experts" in name)
        model(moe_models.tokens(0, 1, 1)).logits.square().mean().backward()
        reduce()
        return model.model.layers[0].mlp.experts.down_proj.grad

    wanted, model = step(moe_models.make("qwen3_moe"), int), moe_models.make("qwen3_moe")
    experts = serry.transformers.parallelize(model, replicas=1)
    torch.testing.assert_close(step(model, experts.reduce_gradients), wanted[experts.local_experts])
    return bool(wanted[experts.local_experts].any())


def test_a_rank_without_rows_trains_too():
    assert set(ranks.run(trains_only_experts, 3, **HOW)) == {False, True}


def as_ep_implementation(rank, folder, tp_size):
    import moe_models
    import transformers

    whole = moe_models.make("qwen3_moe")
    if rank == 0:
        whole.save_pretrained(folder)
    dist.barrier()
    config = transformers.DistributedConfig(tp_size=tp_size, fsdp_size=2 // tp_size, ep_size=2, ep_implementation="serry")
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, distributed_config=config)
    assert moe_models.generate(model, rank // tp_size, 6)[0] == moe_models.generate(whole, rank // tp_size, 6)[0]
    for m, batch in (whole, moe_models.tokens(0, 2, 5)), (model, moe_models.tokens(0, 2, 5).chunk(2 // tp_size)[rank // tp_size]):
        m(batch, labels=batch).loss.backward()
    right, got = (m.model.layers[0].mlp.experts.down_proj.grad for m in (whole, model))
    torch.testing.assert_close(got.full_tensor(), right)
    ranks.die_last(1)
    for _ in range(3):
        with contextlib.suppress(serry.RankLost), pytest.raises(RuntimeError):
            moe_models.generate(model, 0, 20)


@pytest.mark.parametrize("tp_size", [2, ranks.long(1)])
def test_ep_implementation(tp_size, tmp_path):
    ranks.run(as_ep_implementation, 2, str(tmp_path), tp_size, dead=[1], env={"LOCAL_WORLD_SIZE": "2"}, **HOW)


def test_placements():
    from serry.transformers._placement import copies, place

    chance = random.Random(0)
    for _ in range(300):
        size, experts, replicas, per_host = chance.randint(1, 12), chance.randint(1, 40), chance.randint(1, 3), chance.choice([1, 2, 4, 12])
        hosts = {rank: rank // per_host for rank in range(size)}
        whole, after = place(experts, size, replicas, hosts), {rank: hosts[rank] for rank in chance.sample(range(size), max(size - 1, 1))}
        for active, placed in (hosts, whole), (after, place(experts, size, replicas, after)):
            wanted = min(replicas, len(active))
            assert sorted(e for held in placed.values() for e in set(held)) == sorted([*range(experts)] * wanted)
            assert max(map(len, placed.values())) <= -(-experts * wanted // len(active)) + replicas
        if size % per_host == 0 and size // per_host >= replicas:
            assert all(len({hosts[rank] for rank, held in whole.items() if e in held}) == replicas for e in range(experts))
            moved = sum(map(len, copies(whole, place(experts, size, replicas, after)).values()))
            assert moved <= 2 * max(map(len, whole.values()))  # the lost replicas, and at most one swap for each
