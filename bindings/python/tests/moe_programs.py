"""Training programs with ordinary additions to the guide's loop. Without a group, they use plain torch."""

import contextlib
import random
import types

import numpy
import serry
import torch
import torch.distributed as dist

STEPS = 10


def draw(seed):
    chance = random.Random(seed)
    choices = {
        "kind": ["qwen3_moe", "mixtral", "gpt_oss"],
        "size": [3, 3, 4],
        "trained": 3 * ["all", "all", "lm_head", "experts", "lora", "expert lora", "late lora"]
        + ["late expert lora"],
        "checkpointing": [None, None, "reentrant", "plain", "wrapped", "wrapped late"],
        "optimizer": 6 * ["AdamW", "fused", "SGD"] + ["Adafactor"],
        "micro": [None, 1, 2],
        "max_norm": [None, 0.5],
        "kill_at": range(5),
        "save_at": range(1, 8),
        "start_after": range(4),
    }
    switches = "head reference cast resize load tied own_experts evaluates all_reduce bit_identical".split()
    plan = types.SimpleNamespace(**{name: chance.choice(values) for name, values in choices.items()})
    vars(plan).update({name: chance.random() < 0.5 for name in switches})
    plan.victim, plan.delay = chance.randrange(plan.size), chance.random()
    plan.resize &= "lora" not in plan.trained
    return plan


def batch(step):
    """Has padded labels. In every third step, the first rank's part has none."""
    import moe_models

    ids = moe_models.batch(step)
    labels = ids.masked_fill(torch.arange(6) > 1 + ids[:, :1] % 5, -100)
    labels[: 3 * (step % 3 == 0)] = -100
    return {"input_ids": ids, "labels": labels}


def with_lora(model, experts, **options):
    import peft

    torch.manual_seed(2)
    targets = ["mlp.experts.gate_up_proj", "mlp.experts.down_proj"] if experts else None
    config = peft.LoraConfig(r=2, target_modules=["q_proj"], target_parameters=targets, init_lora_weights=False)
    return peft.get_peft_model(model, config, **options)


def wrap_layers(model):
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import apply_activation_checkpointing

    apply_activation_checkpointing(model, check_fn=lambda module: "DecoderLayer" in type(module).__name__)


class Program:
    """folder has the model in "base". A resumed program starts from "saved"."""

    def __init__(self, plan, folder, resumed=False):
        import moe_models

        self.plan, self.folder = plan, folder
        self.model = model = self._load(resumed)
        if plan.checkpointing == "wrapped":
            wrap_layers(model)
        self.experts = self._parallelize(model)
        if resumed:
            self.experts.resume(folder / "saved")
        if plan.reference:
            self.reference = moe_models.make("qwen3_moe", 3).requires_grad_(False)
            self._parallelize(self.reference)
        self._adjust()
        if plan.evaluates:
            self.evaluate()
        if plan.load and not resumed and "lora" not in plan.trained:
            other = moe_models.make(plan.kind, 1).state_dict()
            model.load_state_dict({name: t for name, t in other.items() if "layers" in name}, strict=False)
        torch.manual_seed(4)
        self.head = torch.nn.Linear(64, 1)
        parameters = [*model.parameters(), *(self.head.parameters() if plan.head else ())]
        self.parameters = [p for p in parameters if p.requires_grad]
        self.optimizer = {
            "AdamW": lambda p: torch.optim.AdamW(p, 3e-3, eps=1e-3),
            "fused": lambda p: torch.optim.AdamW(p, 3e-3, eps=1e-3, fused=True),
            "SGD": lambda p: torch.optim.SGD(p, 0.01, momentum=0.9),
            "Adafactor": torch.optim.Adafactor,
        }[plan.optimizer](self.parameters)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda step: numpy.cos(step / STEPS))

    def _load(self, resumed):
        import peft
        import transformers

        plan, lora = self.plan, self.plan.trained in ("lora", "expert lora")
        source = self.folder / ("saved" if resumed and not lora else "base")
        dtype = torch.bfloat16 if plan.cast and not resumed else torch.float32
        only_own = plan.own_experts and dist.is_initialized()
        with serry.transformers.own_experts() if only_own else contextlib.nullcontext():
            model = transformers.AutoModelForCausalLM.from_pretrained(source, dtype=dtype)
        if lora and resumed:
            return peft.PeftModel.from_pretrained(model, self.folder / "saved", is_trainable=True)
        return with_lora(model, "expert" in plan.trained) if lora else model

    def _parallelize(self, model):
        if dist.is_initialized():
            return serry.transformers.parallelize(model, bit_identical=self.plan.bit_identical)

    def _adjust(self):
        plan, model = self.plan, self.model.float()
        if plan.resize:
            torch.manual_seed(5)
            model.resize_token_embeddings(72, mean_resizing=False)
        if plan.trained.startswith("late"):
            self.model = with_lora(model, "expert" in plan.trained)
        if plan.trained in ("lm_head", "experts"):
            model.requires_grad_(False)
            (model.lm_head if plan.trained == "lm_head" else model.model.layers[1].mlp.experts).requires_grad_()
        if plan.checkpointing == "wrapped late":
            wrap_layers(model)
        if plan.checkpointing in ("reentrant", "plain"):
            model.gradient_checkpointing_enable({"use_reentrant": plan.checkpointing == "reentrant"})

    def evaluate(self):
        with torch.inference_mode(), self.experts.serving() if self.experts else contextlib.nullcontext():
            for _ in range(1 + (dist.get_rank() % 2 if self.experts else 0)):
                logits = self.model.eval()(batch(99)["input_ids"], use_cache=False).logits
        return logits

    def outputs(self):
        return torch.cat([self.evaluate().flatten(), 50 * self.head.weight.detach().flatten()])

    def loss(self, part):
        output, counted = self.model.train()(**part, use_cache=False), part["labels"][:, 1:] >= 0
        loss, logits = output.loss, output.logits[:, 1:, :64][counted]
        if self.plan.head:
            loss = loss + self.head(logits).square().mean()
        if self.plan.reference:
            loss = loss + (logits - self.reference(part["input_ids"]).logits[:, 1:][counted]).square().mean()
        return loss

    def train_alone(self):
        losses = {}
        for step in range(STEPS):
            self.optimizer.zero_grad()
            loss = self.loss(batch(step))
            loss.backward()
            if self.plan.max_norm:
                torch.nn.utils.clip_grad_norm_(self.parameters, self.plan.max_norm)
            self.optimizer.step()
            self.scheduler.step()
            losses[step] = loss.item()
        return losses

    def train(self, before_step=lambda step: None):
        plan, experts, losses = self.plan, self.experts, {}
        while (step := experts.next_step(self.optimizer, self.scheduler)) < STEPS:
            with contextlib.suppress(serry.RankLost):
                before_step(step)
                if plan.micro:
                    parts = experts.micro_batches(batch(step), plan.micro, by_labels=True)
                else:
                    parts = [experts.share(batch(step), by_labels=True)]
                total = torch.zeros(())
                for part, weight in parts:
                    loss = weight * self.loss(part)
                    loss.backward()
                    total += loss.detach()
                experts.reduce_gradients(plan.max_norm)
                losses[step] = experts.mean(total)
                self.optimizer.step()
                self.scheduler.step()
                if step == plan.save_at:
                    experts.save(self.folder / "saved")
                if plan.evaluates:
                    self.evaluate()
                if plan.all_reduce:
                    dist.all_reduce(total)
        return losses
