"""Seeded programs of serry.transformers equal one process through a kill, a replacement and a resume."""

import math
import threading
import time
import warnings

import pytest
import ranks
import serry
from moe_programs import STEPS, Program, draw
from test_transformers import HOW, die

pytestmark = pytest.mark.serry

SHORT = (22, 7)  # a head outside the model, and LoRA on experts


def alone(_, plan, folder):
    import moe_models

    moe_models.make(plan.kind, tie_word_embeddings=plan.tied).bfloat16().save_pretrained(folder / "base")
    program = Program(plan, folder)
    return program.outputs(), program.train_alone(), program.outputs()


def refusal(plan):
    """Returns the reason that the guide gives for refusing a program, if any."""
    if plan.trained == "late expert lora":
        return "LoRA on experts must be applied before parallelize"
    if plan.optimizer == "Adafactor" and plan.trained in ("all", "experts"):
        return "Adafactor cannot update"


def is_refused(_, plan, folder):
    with pytest.raises((ValueError, RuntimeError), match=refusal(plan)):
        Program(plan, folder).train(lambda _: pytest.fail("a step has begun"))


def trains(rank, plan, folder):
    warnings.filterwarnings("error", "serry.transformers")
    warnings.filterwarnings("ignore", ".*because PEFT has wrapped" if plan.trained == "late lora" else "^$")
    began, program = [time.monotonic()], Program(plan, folder)

    def before_step(step):
        began.append(time.monotonic())
        if rank == plan.victim and not serry.joined().replacement:
            if step == plan.kill_at:
                threading.Timer(plan.delay * (began[-1] - began[-2]), die).start()
            if step == plan.kill_at + 2:
                time.sleep(HOW["timeout"])
        if len(program.experts.ranks) < plan.size and step >= plan.kill_at + plan.start_after:
            (folder / "replace").touch()
            while step == STEPS - 3 and not serry.waiting():
                time.sleep(0.01)

    losses = program.train(before_step)
    assert len(program.experts.ranks) == plan.size
    return losses, program.outputs()


def resumes(_, plan, folder):
    program = Program(plan, folder, resumed=True)
    losses = program.train()
    assert min(losses) == plan.save_at + 1
    return losses, program.outputs()


@pytest.mark.parametrize("seed", [seed if seed in SHORT else ranks.long(seed) for seed in range(50)])
def test_a_drawn_program_equals_one_process(seed, tmp_path):
    plan = draw(seed)
    print(plan)
    ((start, right_losses, right),) = ranks.run(alone, 1, plan, tmp_path, group=False, **HOW)
    if refusal(plan):
        ranks.run(is_refused, plan.size, plan, tmp_path, **HOW)
        return
    with ranks.Ranks(trains, plan.size, plan, tmp_path, **HOW) as r:
        r.until((tmp_path / "replace").exists, dead=[plan.victim])
        r.add(trains, plan.victim, plan, tmp_path, SERRY_REJOIN="1")
        results = [result for result in r.results(dead=[plan.victim]) if result]
    if plan.trained != "late lora":  # that is warned that its checkpoints cannot be loaded
        results += ranks.run(resumes, 2, plan, tmp_path, **HOW)
    error = max(float((outputs - right).norm() / (right - start).norm()) for _, outputs in results)
    print(f"off by {error:.1e} of what the training has changed")
    assert error < 1e-3
    for losses, outputs in results:
        assert outputs.isfinite().all() and all(map(math.isfinite, losses.values()))
        wrong = [step for step, loss in losses.items() if loss != pytest.approx(right_losses[step], rel=1e-4)]
        assert wrong in ([], [plan.kill_at], [plan.kill_at + 1])  # the victim may be missing from one mean
