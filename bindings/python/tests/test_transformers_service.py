"""A rank that waits inside serving(): what its program may do meanwhile, the ways out of a block, and the example."""

import concurrent.futures
import contextlib
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request

import pytest
import ranks
import serry
import torch
import torch.distributed as dist
from loopback import free_port
from serry.transformers._placement import readers
from serving_jobs import until
from test_transformers import GUIDE, HOW, die

pytestmark = pytest.mark.serry

EXAMPLE = pathlib.Path(__file__).parents[3] / "examples/torch/http_service.py"


def start(kind="qwen3_moe", lora=False):
    """Returns the parallelized model, its Experts, and a function that checks one answer."""
    import moe_models
    import moe_programs

    model = moe_models.make(kind)
    model = moe_programs.with_lora(model, experts=True).eval() if lora else model
    right = moe_models.generate(model, 1, 3)

    def answer():
        tokens, logits = moe_models.generate(model, 1, 3)
        assert tokens == right[0]
        torch.testing.assert_close(logits, right[1], rtol=1e-4, atol=1e-4)
        return logits

    return model, serry.transformers.parallelize(model), answer


def await_file(path):
    until(path.exists, path.name)


def stands_by(rank, folder):
    torch.set_num_threads(1 + rank % 2)
    model, experts, answer = start()
    layer, inside, calls = model.model.layers[1].mlp.experts.serry_layer, [], []
    compute = layer.compute
    layer.compute = lambda *args: (calls.append((threading.get_ident(), bool(inside), torch.get_num_threads())), compute(*args))[1]
    model.model.embed_tokens.register_forward_hook(lambda *_: inside.append(1) or time.sleep(0.05))
    model.lm_head.register_forward_hook(lambda *_: time.sleep(0.05) or inside.clear())
    with experts.serving():
        for _ in range(3):
            answer()
            time.sleep(0.2 * rank)
        if rank == 0:
            await_file(folder / "1")
            answer()
        (folder / str(rank)).touch()
        await_file(folder / "0")
    on_thread = {call[1:] for call in calls if call[0] != threading.get_ident()}
    assert on_thread == {(False, 1 + rank % 2)}
    assert not any(thread.name == "serry.transformers" for thread in threading.enumerate())


def test_the_thread_computes_only_outside_passes_and_with_the_program_s_threads(tmp_path):
    ranks.run(stands_by, 2, tmp_path, **HOW)


def has_handlers(rank):
    _, experts, answer = start()
    with experts.serving(), concurrent.futures.ThreadPoolExecutor(4) as pool:
        first, *others = pool.map(lambda _: answer(), range(1 + 7 * (rank < 2)))
    assert all(torch.equal(first, other) for other in others)


def test_handler_threads_share_a_block():
    ranks.run(has_handlers, 3, **HOW)


def does_other_things(rank, folder):
    import moe_models
    import peft

    model, experts, answer = start(lora=True)
    with experts.serving():
        for _ in range(rank):
            answer()
        total = torch.ones(1)
        dist.all_reduce(total)
        time.sleep(0.1 * rank)
        assert total.item() == 3 and experts.mean(rank) == 1
        model.save_pretrained(folder / "all")
        model.save_pretrained(folder / f"own{rank}")
        if rank == 1:
            model.save_pretrained(folder / "one")
            for _ in range(5):
                model.merge_adapter()
                time.sleep(0.03)
                model.unmerge_adapter()
            (folder / "merged").touch()
        while not (folder / "merged").exists():
            answer()
        for call in [
            lambda: model.add_adapter("other", peft.LoraConfig(target_modules=["q_proj"])),
            lambda: model.load_adapter(folder / "all", "other"),
            lambda: model.merge_and_unload(),
            lambda: model.load_state_dict(model.state_dict()),
            lambda: experts.next_step(torch.optim.SGD(model.parameters())),
            lambda: experts.reduce_gradients(),
        ]:
            with pytest.raises(RuntimeError, match="cannot be called inside serving"):
                call()
        with pytest.raises(RuntimeError, match="no_grad"):
            model(inputs_embeds=torch.ones(1, 2, 32, requires_grad=True)).logits.sum().backward()
        answer()
    for name in "all", "one", f"own{rank}":
        saved = peft.PeftModel.from_pretrained(moe_models.make("qwen3_moe"), folder / name)
        assert moe_models.generate(saved, 1, 3)[0] == moe_models.generate(model, 1, 3)[0]


def test_collectives_saves_and_adapters_work_or_raise(tmp_path):
    ranks.run(does_other_things, 3, tmp_path, **HOW)


def merges_alone(rank):
    model, experts, answer = start(lora=True)
    with experts.serving():
        if rank == 0:
            model.merge_adapter()
        dist.barrier()
        ranks.die_last(2)
        until(lambda: len(experts.ranks) == 2, "the repair")
        answer()


def test_a_repair_copies_no_merged_adapter_to_a_rank_without_it():
    ranks.run(merges_alone, 3, dead=[2], **HOW)


def waits_in_a_barrier(rank, folder):
    """A replacement asks to join while rank 0 waits for rank 1, which first needs its experts."""
    _, experts, answer = start()
    pair = None if serry.joined().replacement else dist.new_group([0, 1])
    with experts.serving():
        if rank == 2 and not serry.joined().replacement:
            die()
        if rank == 1:
            until(lambda: len(experts.ranks) == 2, "the repair")
            time.sleep(0.5)
            (folder / "replace").touch()
            until(lambda: serry.waiting(), "the replacement")
            time.sleep(1)
            answer()
        if rank < 2:
            dist.barrier(pair)
        until(lambda: len(experts.ranks) == 3, "the admission")
        answer()


def test_an_admission_waits_for_the_program_s_collective(tmp_path):
    with ranks.Ranks(waits_in_a_barrier, 3, tmp_path, **HOW) as job:
        job.until((tmp_path / "replace").exists, dead=[2])
        job.add(waits_in_a_barrier, 2, tmp_path, SERRY_REJOIN="1")
        job.results(dead=[2])


def gets_out(rank, way, folder):
    """Rank 0 takes a way out. Rank 1 generates meanwhile, and rank 2 waits at the end of its block."""
    import moe_models
    import transformers

    model, experts, answer = start()
    if way == "generate_batch":
        config = transformers.GenerationConfig(max_new_tokens=2 + 3 * rank, do_sample=False, eos_token_id=-1, pad_token_id=0)
        small = transformers.ContinuousBatchingConfig(num_blocks=8, max_batch_tokens=32)
        assert model.generate_batch([[1, 2, 3]], config, small, progress_bar=False)
    elif rank:
        with experts.serving():
            while rank == 1 and way != "error" and not (folder / "out").exists():
                answer()
            if way == "error":  # as in a service, which never ends
                await_file(folder / "out")
    elif way == "generator":

        def answers():
            with experts.serving():
                yield answer()

        suspended = answers()
        next(suspended)
        (folder / "out").touch()
        suspended.close()
    elif way == "error":
        with pytest.raises(OSError), experts.serving():
            raise OSError("the port is in use")
        (folder / "out").touch()
    else:
        error = {"interrupt": KeyboardInterrupt, "alarm": TimeoutError}[way]

        def handler(*_):
            raise error

        signal.signal(signal.SIGALRM, handler)
        with pytest.raises(serry.Evicted, match="has left the world after"), experts.serving():
            while True:
                with contextlib.suppress(error):
                    signal.setitimer(signal.ITIMER_REAL, 0.02)
                    moe_models.generate(model, 0, 5000)
                answer()
        (folder / "out").touch()
    if way in ("generator", "generate_batch"):
        dist.barrier()
    elif rank:
        answer()
        assert experts.ranks == (1, 2)


@pytest.mark.parametrize("way", ["interrupt", "alarm", "generator", "generate_batch", ranks.long("error")])
def test_no_way_out_stalls_the_others(way, tmp_path):
    ranks.run(gets_out, 3, way, tmp_path, **HOW | {"group_timeout": 3600})


def takes_turns(rank, other, folder):
    import moe_models

    model, experts, answer = start(lora=other == "adapter")
    second = start("mixtral") if other == "model" else None
    with experts.serving():
        if rank == 1:
            second[2]() if second else answer()
            (folder / "answered").touch()
            return
        with contextlib.nullcontext() if second else model.disable_adapter():
            for _ in range(500):
                moe_models.generate(model, 0, 3)
                if (folder / "answered").exists():
                    return
    raise AssertionError("rank 1 has starved")


@pytest.mark.parametrize("other", ["adapter", "model"])
def test_a_busy_rank_starves_no_other(other, tmp_path):
    ranks.run(takes_turns, 2, other, tmp_path, **HOW)


def test_other_hosts_read_first():
    hosts = dict(enumerate("aabbc"))
    assert readers(hosts, [], []) == [0, 1, 2, 3, 4]
    assert readers(hosts, [4], [0]) == [2, 3]
    assert readers(hosts, [2, 4], [0]) == [1, 3]
    assert readers(hosts, [1, 2, 3, 4], [0]) == [0]
    assert readers(hosts, hosts, []) == []


def test_the_guide_shows_the_example():
    shown = re.search(r"```python\n(tokenizer = .*?)```", GUIDE.read_text(), re.DOTALL)[1]
    assert shown in EXAMPLE.read_text()


def saves_a_model(_, folder):
    import moe_models
    import tokenizers
    import transformers

    model = moe_models.make("mixtral")
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(i): i for i in range(64)}, "0"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return tokenizer.decode(model.generate(torch.tensor([[1, 2, 3]]), max_new_tokens=20, do_sample=False)[0, 3:]) + "\n"


@pytest.mark.long
def test_the_example_outlives_kills(tmp_path):
    (right,), port = ranks.run(saves_a_model, 1, tmp_path, group=False, **HOW), free_port()
    cli = [sys.executable, "-m", "serry"]
    command = [*cli, "run", "-n", "3", "--max-restarts", "9", "--", sys.executable, EXAMPLE, "--model", tmp_path, "--port", str(port)]

    def ask(body=b"1 2 3"):
        with contextlib.suppress(urllib.error.URLError, ConnectionError):
            return urllib.request.urlopen(f"http://127.0.0.1:{port}", body, 120).read().decode()

    def pids():
        done = subprocess.run([*cli, "status", "--json", str(launcher.pid)], capture_output=True, text=True)
        found = json.loads(done.stdout or "[]")
        return {r["rank"]: r["pid"] for world in found for r in world["ranks"] if r["state"] == "running"}

    ended = threading.Event()
    with subprocess.Popen(command) as launcher, concurrent.futures.ThreadPoolExecutor(3) as pool:
        try:
            assert until(ask, "the start") == right and ask(None) == "ready\n" and ask(b"") is None
            for victim, clients in (0, 0), (2, 0), (1, 3), (0, 3):
                ended.clear()
                pid = pids()[victim]
                answers = [pool.submit(lambda: {ask() for _ in iter(ended.is_set, True)}) for _ in range(clients)]
                time.sleep(0.5)
                os.kill(pid, signal.SIGKILL)
                until(lambda victim=victim, pid=pid: pids().get(victim, pid) != pid, "the replacement")
                assert until(ask, "an answer") == right
                ended.set()
                assert all(found.result() - ({None, ""} if victim == 0 else set()) == {right} for found in answers)
        finally:
            ended.set()
            launcher.terminate()
