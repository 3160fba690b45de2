"""The guide's recipes for surviving a loss under transformers, Lightning, torchmetrics and torchft."""

import os
import signal
import subprocess
import sys
from datetime import timedelta

import pytest
import ranks
import serry
import torch
import torch.distributed as dist
import torch_versions
from loopback import free_port

pytestmark = [pytest.mark.serry, pytest.mark.long]


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def trains(rank, folder, moment):
    """All tokens of the training data have the same gradient and the learning rate is 0, but rank 0 has fewer of them than the others."""
    import transformers
    from serry.trainer import SurvivalCallback

    class Kills(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if rank == 0 and moment == "first step" and state.global_step == 1:
                die()
            if rank == 0 and moment in ("backward", "sync_each_batch") and state.global_step == 2:
                model.model.embed_tokens.weight.register_hook(lambda _: die())

        def on_step_end(self, args, state, control, **_):
            if rank == 0 and moment == "checkpoint" and state.global_step == 4:
                trainer._save_optimizer_and_scheduler = lambda _: die()

        def on_prediction_step(self, *_, **__):
            if rank == 0 and moment == "evaluation":
                die()

    def sample(tokens):
        ids = torch.ones(8, dtype=torch.long)
        return {"input_ids": ids, "labels": ids.where(torch.arange(8) <= tokens, -100)}

    flags = "--ddp_backend serry --use_cpu --max_steps 4 --save_steps 4 --logging_steps 1 --learning_rate 0 --eval_strategy steps"
    flags += " --eval_steps 3 --per_device_train_batch_size 2 --per_device_eval_batch_size 1 --gradient_accumulation_steps 2"
    flags += " --report_to none --ddp_find_unused_parameters false --ddp_bucket_cap_mb 0"
    parser = transformers.HfArgumentParser(transformers.TrainingArguments)
    (arguments,) = parser.parse_args_into_dataclasses([*flags.split(), "--output_dir", folder])
    arguments.accelerator_config.gradient_accumulation_kwargs = {"sync_each_batch": moment == "sync_each_batch"}
    torch.manual_seed(0)
    config = transformers.LlamaConfig(vocab_size=16, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2)
    model = transformers.LlamaForCausalLM(config)
    trainer = transformers.Trainer(model, arguments, train_dataset=[sample(7 if rank else 2)] * 24, eval_dataset=[sample(7)] * 12)
    trainer.add_callback(SurvivalCallback(trainer))
    trainer.add_callback(Kills())
    if moment == "before":
        ranks.die_last(0)
    trainer.train()
    if rank == 0 and moment == "save_model":
        trainer._save = lambda _: die()
    trainer.save_model(f"{folder}/final")
    assert os.path.exists(f"{folder}/final/model.safetensors")
    if trainer.is_world_process_zero():
        trainer.save_model(f"{folder}/alone")
    if moment == "save_model":
        serry.shrink()
    history = trainer.state.log_history
    return dist.get_world_size(), *([entry[key] for entry in history if key in entry] for key in ("grad_norm", "loss", "eval_loss"))


@torch_versions.needs_shrink_group
@pytest.mark.parametrize("moment", ["first step", "backward", "evaluation", "checkpoint", "before", "save_model", "sync_each_batch"])
def test_trainer(moment, tmp_path):
    env = {"SERRY_ON_FAILURE": "continue", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "LOCAL_WORLD_SIZE": "3"}
    _, one, other = ranks.run(trains, 3, str(tmp_path), moment, group=False, dead=[0], timeout=400, env=env | {"OMP_NUM_THREADS": "1"})
    size, norms, losses, evaluations = one
    assert one == other and size == 2
    assert norms == pytest.approx([norms[0]] * 4, rel=1e-3)
    assert evaluations == pytest.approx([losses[0]] * len(evaluations), rel=1e-3) and evaluations
    assert {"model.safetensors", "optimizer.pt", "trainer_state.json"} <= set(os.listdir(tmp_path / "checkpoint-4"))


def measures(rank):
    import torchmetrics

    ranks.die_last(0)
    with pytest.raises(serry.RankLost):
        dist.barrier()
    serry.shrink()
    metric = torchmetrics.Accuracy("multiclass", num_classes=3)
    metric.update(torch.tensor([0, 1]), torch.tensor([0, rank]))
    return metric.compute().item()


@torch_versions.needs_shrink_group
def test_torchmetrics():
    assert ranks.run(measures, 3, dead=[0], timeout=300) == [None, 0.75, 0.75]


LIGHTNING = """
import os, pathlib, sys
import lightning, serry, torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def training_step(self, batch):
        if self.global_step == 5 and self.global_rank == 0 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), 9)
        print(f"step {self.global_step}", flush=True)
        return -self.weight.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1)

last = pathlib.Path(sys.argv[1], "last.ckpt")
trainer = lightning.Trainer(accelerator="cpu", devices=2, max_epochs=4, strategy=DDPStrategy(process_group_backend="serry"), logger=False,
                            enable_progress_bar=False, callbacks=[ModelCheckpoint(last.parent, save_last=True)])
trainer.fit(model := Model(), torch.utils.data.DataLoader(range(4)), ckpt_path=last if last.exists() else None)
print(f"weight {model.weight.item()}", flush=True)
"""


def test_lightning_restarts(tmp_path):
    (tmp_path / "train.py").write_text(LIGHTNING)
    command = [sys.executable, "-m", "serry", "run", "-n", "2", "--restart-all", "--max-restarts", "1", "--grace", "2s"]
    env = os.environ | {"SERRY_ON_FAILURE": "stop"}
    done = subprocess.run([*command, tmp_path / "train.py", tmp_path], env=env, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0 and done.stdout.count("weight 8.0") == 2 and done.stdout.count("step 0") == 2, done


def quorums(rank, port):
    from serry.torchft import ProcessGroupSerry

    def total():
        group.allreduce([t := torch.tensor([2.0**rank])], dist.AllreduceOptions()).wait()
        return t.item()

    os.environ["TORCHELASTIC_RUN_ID"] = f"replica{rank}"
    group = ProcessGroupSerry(timedelta(seconds=200))
    group.configure(f"127.0.0.1:{port}/quorum1", f"replica{rank}", rank, 3)
    sums = [total()]
    if rank == 0:
        for other in 1, 2:
            group.recv([torch.zeros(1)], other, 0).wait()
        die()
    group.send([torch.zeros(1)], 0, 0).wait()
    for _ in range(2):
        with pytest.raises(serry.RankLost):
            total()
    group.configure(f"127.0.0.1:{port}/quorum2", f"replica{rank}", rank - 1, 2)
    sums.append(total())
    group.abort()
    return sums


@pytest.mark.torchft
@pytest.mark.skipif(os.uname().machine != "x86_64", reason="torchft has a build only for x86-64")
@pytest.mark.skipif(sys.version_info >= (3, 14), reason="torchft has no build for this Python, so scripts/torches.py runs instead")
def test_torchft():
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    assert ranks.run(quorums, 3, store.port, group=False, dead=[0], timeout=300) == [None, [7, 6], [7, 6]]
