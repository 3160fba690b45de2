"""serry.transformers leaves a folder as the plain save_pretrained does, and reads 0.3.0's checkpoints."""

import contextlib
import itertools
import os
import pathlib
import shutil
import warnings
from unittest import mock

import moe_programs
import numpy
import pytest
import ranks
import serry
import torch
from test_transformers import HOW

pytestmark = pytest.mark.serry

FIXTURE = pathlib.Path(__file__).with_name("testdata") / "training-1-wrapped"


def contents(folder):
    return {str(path.relative_to(folder)): path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def saves_in_many_ways(rank, folder, parallel):
    import moe_models

    seen = []

    def spread(model):
        if parallel:
            serry.transformers.parallelize(model, replicas=1)
        return model

    def save(model, **options):
        model.save_pretrained(folder, **options)
        seen.append(contents(folder))

    model = moe_models.make("qwen3_moe", tie_word_embeddings=True)
    moe_programs.wrap_layers(model)
    save(spread(model), is_main_process=False)
    save(model, max_shard_size="20KB", is_main_process=rank == parallel)
    save(model, max_shard_size="50KB", save_original_format=False)
    save(model, variant="other")
    save(model.model)
    with pytest.warns(match="will load the earlier") if parallel and rank == 0 else contextlib.nullcontext():
        save(model, max_shard_size="50KB")
    save(spread(torch.compile(moe_models.make("mixtral"), backend="eager")))
    adapted = spread(moe_programs.with_lora(moe_models.make("gpt_oss"), experts=True, adapter_name="named"))
    save(adapted)
    save(adapted, safe_serialization=False)
    save(adapted.merge_and_unload())
    return seen


def test_the_folder_is_that_of_the_plain_call(tmp_path):
    for name in "plain", "parallel":
        (tmp_path / name).mkdir()
        (tmp_path / name / "README.md").write_text("My own notes\n")
        (tmp_path / name / "model_ema.safetensors").write_text("other weights")
    (right,) = ranks.run(saves_in_many_ways, 1, tmp_path / "plain", False, group=False, **HOW)
    for seen in ranks.run(saves_in_many_ways, 2, tmp_path / "parallel", True, **HOW):
        for i, (got, wanted) in enumerate(zip(seen, right, strict=True)):
            assert [name for name in got | wanted if got.get(name) != wanted.get(name)] == [], i


@pytest.mark.parametrize("links", [True, False])
def test_a_failure_leaves_the_earlier_files(links, tmp_path):
    from serry.transformers._folder import staged

    folder, replace = tmp_path / "model", os.replace
    folder.mkdir()
    for name in "shard", "old shard", "model.index.json", "other":
        (folder / name).write_text("old")
    before = contents(folder)
    for failing in itertools.count():
        calls, crashed = itertools.count(), tmp_path / str(failing)

        def may_fail(*paths, calls=calls, failing=failing, crashed=crashed):
            if next(calls) == failing:
                shutil.copytree(folder, crashed)  # as a killed writer would leave it
                raise OSError("disk full")
            return paths and replace(*paths)

        link = os.link if links else mock.Mock(side_effect=OSError)
        with (
            contextlib.suppress(OSError),
            mock.patch.multiple(os, replace=may_fail, link=link),
            staged(folder) as new,
        ):
            (new / "old shard").unlink()
            for name in "shard", "new shard", "model.index.json":
                (new / name).write_text("new")
            may_fail()
        if not crashed.exists():
            break
        assert contents(folder) == before
        with staged(crashed):
            assert contents(crashed).items() >= before.items()
    assert failing > 4
    assert contents(folder) == {"other": b"old"} | dict.fromkeys(
        ["shard", "new shard", "model.index.json"], b"new"
    )


def train_fixture(model, experts, steps):
    """serry 0.3.0 has run two steps of this on two ranks, and then saved FIXTURE."""
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=1e-3)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: numpy.cos(step / 4))
    while (step := experts.next_step(optimizer, scheduler)) < steps:
        part, weight = experts.share(torch.arange(24).view(6, 4) * (2 * step + 3) % 11)
        (weight * model(part, labels=part, use_cache=False).loss).backward()
        experts.reduce_gradients()
        optimizer.step()
        scheduler.step()
    return model.lm_head.weight.detach()


def resumes_the_release(_):
    """The run had wrapped layers, and numpy's numbers as learning rates. after.pt is its head two steps later."""
    import transformers

    warnings.filterwarnings("error", "serry")
    model = transformers.AutoModelForCausalLM.from_pretrained(FIXTURE).train()
    experts = serry.transformers.parallelize(model)
    experts.resume(FIXTURE)
    torch.testing.assert_close(train_fixture(model, experts, 4), torch.load(FIXTURE / "after.pt"))


def test_training_goes_on_from_a_checkpoint_of_0_3_0():
    ranks.run(resumes_the_release, 3, **HOW)


def saves_adapters(_, folder):
    import moe_models
    import transformers

    moe_models.make("qwen3_moe").save_pretrained(folder)
    model = moe_programs.with_lora(moe_models.make("qwen3_moe"), experts=False)
    experts = serry.transformers.parallelize(model, replicas=1)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "serry")
        experts.save(folder)
    beside = serry.transformers.parallelize(transformers.AutoModelForCausalLM.from_pretrained(folder), replicas=1)
    beside.resume(folder)
    with pytest.raises(ValueError, match="it lacks .*q_proj.weight"):
        serry.transformers.parallelize(moe_models.make("qwen3_moe"), replicas=1).resume(folder)
    model.get_base_model().model.layers[0].mlp.experts.requires_grad_()
    with pytest.warns(match="will lack the trained .*experts"):
        experts.save(folder)
    with pytest.raises(ValueError, match="experts were trained too"):
        beside.resume(folder)


def test_what_an_adapters_checkpoint_lacks_is_named(tmp_path):
    ranks.run(saves_adapters, 1, tmp_path, **HOW)
