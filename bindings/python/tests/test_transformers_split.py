"""Attention ranks and expert ranks, growth and drains, and examples/torch/split_service.py."""

import contextlib
import http.client
import os
import pathlib
import re
import signal
import subprocess
import sys
import threading
import time

import pytest
import ranks
import serry
import test_hosts
import torch
from serry.transformers._rounds import Call, Kind, decide
from serving_jobs import until
from test_transformers import HOW, die
from test_transformers_service import saves_a_model

pytestmark = pytest.mark.serry

ROOT = pathlib.Path(__file__).parents[3]
EXAMPLE, PROBE = ROOT / "examples/torch/split_service.py", pathlib.Path(__file__).with_name("split_probe.py")
GRANITE = "ibm-granite/granite-3.1-1b-a400m-instruct"


def load(folder, holds, replicas=2):
    import transformers

    with serry.transformers.own_experts(replicas, holds_experts=holds):
        return transformers.AutoModelForCausalLM.from_pretrained(folder)


def has_roles(rank, folder):
    """Rank 0 is the attention rank. Rank 4 joins, rank 1 dies, and ranks 2 and 3 drain, each at a word from rank 0."""
    import moe_models

    model = load(folder, rank > 0, replicas=1)
    serry.join()
    experts = serry.transformers.parallelize(model, replicas=1, holds_experts=rank > 0)
    with experts.serving():
        if rank > 0:
            until((folder / f"end{rank}").exists, "its end")
            if rank == 1:
                die()
            experts.drain()
        else:
            tokens, logits = moe_models.generate(model, 1, 3)
            assert tokens == moe_models.generate(moe_models.make("mixtral"), 1, 3)[0]
            for event, after in ("grow", (0, 1, 2, 3, 4)), ("end1", (0, 2, 3, 4)), ("end2", (0, 3, 4)):
                (folder / event).touch()
                while experts.ranks != after:
                    assert torch.equal(moe_models.generate(model, 1, 3)[1], logits)
            (folder / "end3").touch()
            while not (folder / "refused").exists():
                assert torch.equal(moe_models.generate(model, 1, 3)[1], logits)
            assert experts.ranks == (0, 3, 4), "the least size has kept rank 3"
            assert not experts.local_experts and not len(model.model.layers[0].mlp.experts.down_proj)
            (folder / "end4").touch()
            experts.drain()
    if rank == 2:
        assert not experts.local_experts
    with pytest.raises(serry.Evicted, match="after its drain"):
        moe_models.generate(model, 1, 3)


def test_expert_ranks_come_and_go_without_changing_a_bit(tmp_path):
    ranks.run(saves_a_model, 1, tmp_path, group=False, **HOW)
    env = {"SERRY_SIZE_RANGE": "3:20", "SERRY_HEARTBEAT_LIMIT": "20s"}
    with served_rendezvous() as url, ranks.Ranks(has_roles, 0, group=False, env=env | url, **HOW) as job:
        for rank in range(4):
            job.add(has_roles, rank, tmp_path, WORLD_SIZE=str(max(rank + 1, 3)), SERRY_REJOIN=str(int(rank > 2)))
        job.until((tmp_path / "grow").exists)
        job.add(has_roles, 4, tmp_path, WORLD_SIZE="5", SERRY_REJOIN="1")
        job.until(lambda: "rank 3 cannot drain yet" in job.output(3), dead=[1, 2])
        (tmp_path / "refused").touch()
        job.results(dead=[1])


@contextlib.contextmanager
def served_rendezvous():
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    yield {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}


def starts_badly(rank, folder, mistake):
    holds = rank > 0 and mistake != "no holder"
    model = load(folder, holds, replicas=1)
    with torch.no_grad():
        model.model.layers[0].mlp.experts.down_proj.mul_(2)
    error, text = (ValueError, "no rank holds experts") if mistake == "no holder" else (serry.SourceLost, "no replica")
    with pytest.raises(error, match=text):
        serry.transformers.parallelize(model, replicas=1, holds_experts=holds)


@pytest.mark.parametrize("mistake", ["no holder", "experts that differ from the files"])
def test_a_start_that_cannot_cover_the_experts_fails(mistake, tmp_path):
    ranks.run(saves_a_model, 1, tmp_path, group=False, **HOW)
    ranks.run(starts_badly, 2, tmp_path, mistake, **HOW)


def trains_with_an_attention_rank(rank):
    import moe_models

    model = moe_models.make("mixtral").train()
    experts = serry.transformers.parallelize(model, holds_experts=rank > 0)
    optimizer, scheduler = moe_models.optimize(model)
    while (step := experts.next_step(optimizer, scheduler)) < 3:
        part, weight = experts.share(moe_models.batch(step))
        (model(part, labels=part).loss * weight).backward()
        experts.reduce_gradients()
        optimizer.step()
        scheduler.step()
    with pytest.raises(RuntimeError, match="drain is for serving"):
        experts.drain()
    return model.state_dict(), moe_models.trained("mixtral", 3)


def test_training_works_with_an_attention_rank():
    import moe_models

    found = ranks.run(trains_with_an_attention_rank, 3, **HOW)
    assert moe_models.compare([state for state, _ in found], found[0][1]) == {2}


def test_drains_leave_enough_ranks_and_a_holder():
    def leaving(*facts):
        calls = [Call(Kind.FINISH if least else Kind.IDLE, drains=least, holds=holds) for least, holds in facts]
        return list(decide(dict(enumerate(calls))).leaving)

    assert leaving((0, 0), (1, 1), (1, 1)) == [1]
    assert leaving((1, 0), (0, 1), (1, 1)) == [0, 2]
    assert leaving((2, 0), (0, 1), (2, 1)) == [0]
    assert leaving((1, 0), (1, 1)) == []


def test_the_guide_shows_the_example():
    for shown in re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/split.md").read_text(), re.DOTALL):
        assert shown in EXAMPLE.read_text()


class Service:
    """The example on hosts with one rank each. Each attention rank has a client that asks again and again."""

    def __init__(self, hosts, model, prompt):
        self.hosts, self.model, self.prompt = hosts, model, prompt
        self.launchers, self.answers, self.failures = {}, {}, []
        self.may_fail, self.ended = set(), threading.Event()

    def start(self, node, attention):
        flags = f"--nnodes 3:6 --node-rank {node} --rdzv node0:29500 --run-id split --max-restarts 3 --grace 10m"
        program = [sys.executable, PROBE, self.hosts.folder, EXAMPLE, "--model", self.model, "--attention", attention]
        command = ["env", "OMP_NUM_THREADS=1", "HF_HUB_OFFLINE=1", test_hosts.SERRY, "run", *flags.split(), "--", *program]
        self.launchers[node] = self.hosts.start(node, *command)
        if attention:
            self.answers[node] = []
            self.may_fail.add(node)
            threading.Thread(target=self.ask, args=(node,), daemon=True).start()

    def ask(self, node):
        test_hosts.enter(self.hosts.pids[node])
        while not self.ended.is_set():
            try:
                with contextlib.closing(http.client.HTTPConnection("127.0.0.1", 8000, timeout=900)) as connection:
                    connection.request("POST", "/", self.prompt)
                    self.answers[node].append(connection.getresponse().read().decode())
            except OSError as error:
                self.failures += [] if node in self.may_fail else [(node, error)]
                time.sleep(0.2)

    def wait(self, condition):
        end = time.monotonic() + 900
        while not condition():
            assert time.monotonic() < end and not self.failures, f"{self.failures}\n{self.hosts.log()}"
            time.sleep(0.1)

    def pid(self, node):
        return int((self.hosts.folder / f"pid{node}").read_text() or 0)

    def has(self, members):
        """Waits until these ranks are the members, and each attention rank has answered twice since."""
        command = self.hosts.command(0, test_hosts.SERRY, "status", self.launchers[0].pid)

        def active():
            found = re.search(r"active ranks (\S+) of", subprocess.run(command, capture_output=True, text=True).stdout)
            return found and found[1]

        self.wait(lambda: active() == members)
        before = {node: len(found) for node, found in self.answers.items() if node in self.launchers}
        self.wait(lambda: all(len(self.answers[node]) > n + 1 for node, n in before.items()))
        self.may_fail -= before.keys()

    def kill(self, node):
        pid = self.pid(node)
        self.may_fail.add(node)
        os.kill(pid, signal.SIGKILL)
        self.wait(lambda: self.pid(node) != pid)

    def close(self):
        """Stops all hosts together, because the last three may not drain one by one."""
        self.ended.set()
        self.may_fail.update(self.launchers)
        for launcher in self.launchers.values():
            launcher.terminate()

    def drain(self, node):
        self.may_fail.add(node)
        launcher = self.launchers.pop(node)
        launcher.terminate()
        self.wait(lambda: launcher.poll() is not None)
        assert f"rank {node}: exit code 0" in self.hosts.log()


def resident_mib(pid):
    return int(re.search(r"VmRSS:\s+(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())[1]) // 1024


PLAIN = """
import sys, transformers
model = transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1])
tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
model.generate(tokenizer(sys.argv[2], return_tensors="pt").input_ids, max_new_tokens=20, do_sample=False)
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.long
@pytest.mark.parametrize("name", ["tiny", "granite"])
def test_the_example_under_kills_growth_and_drains(name, tmp_path):
    model, prompt = (GRANITE, "The capital of France is") if name == "granite" else (tmp_path, "1 2 3")
    if name == "tiny":
        ranks.run(saves_a_model, 1, tmp_path, group=False, **HOW)
    with subprocess.Popen([sys.executable, "-c", PLAIN, model, prompt], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as plain:
        assert plain.stdout.readline()
        whole = resident_mib(plain.pid)
    with test_hosts.created("ipv4", tmp_path, 5) as hosts, contextlib.closing(Service(hosts, model, prompt)) as service:
        for node in range(3):
            service.start(node, attention=int(node == 0))
        service.has("0-2")
        first = service.pid(0)
        service.start(4, attention=0)
        service.has("0-2,4")
        service.start(3, attention=1)
        service.has("0-4")
        for victim in 1, 3:
            service.kill(victim)
            service.has("0-4")
        service.drain(2)
        service.has("0-1,3-4")
        service.drain(3)
        service.has("0-1,4")
        own = resident_mib(first)
        assert service.pid(0) == first and not service.failures
    assert len({answer for found in service.answers.values() for answer in found}) == 1, service.answers
    records = [path.read_text().split() for path in tmp_path.glob("logits*")]
    period = records[0].index(records[0][0], 1)
    assert len(records) == 3 and period <= 20
    for record in records:  # a changed bit, or a token that was computed again, would break the cycle
        assert record == [records[0][i % period] for i in range(len(record))]
    print(f"resident memory: {own} MiB on the attention rank, {whole} MiB in a plain process")
    assert name == "tiny" or own <= whole / 2
