"""Twenty kills of ranks of serry-vllm serve. The tiny model is in float32, so no token may change."""

import contextlib
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from installs import ROOT, copy_model
from instances import INSIDE
from rank_kills import FLAGS, distance, kill_in_turn, load
from servers import ADMIN_TOKEN, Launcher, needs_vllm

pytestmark = [pytest.mark.long, needs_vllm, pytest.mark.usefixtures("eager_sampler")]


@pytest.fixture
def arguments(tmp_path):
    example = ROOT / "examples/sglang/make_model.py"
    models = copy_model("vllm", tmp_path / "models", INSIDE / "chat_models.py", uses=[example])
    return [models / "moe", "--dtype", "float32", "--block-size", 32, *FLAGS]


def check(answers, reference):
    difference, share = distance(answers, reference)
    assert share == 1 and difference < 1e-4  # vLLM's sums depend on which requests share a batch


def test_kills_on_one_host(tmp_path, arguments):
    with Launcher(tmp_path, *arguments, "--ranks", 3, forked=True) as launcher:
        outcome = kill_in_turn([launcher], 3, 10)
        with load([launcher.rank(rank)["url"] for rank in (1, 2)]) as (answers, wait_for_all):
            wait_for_all()
            os.kill(launcher.rank(0)["pid"], signal.SIGKILL)  # it has experts, but no stream
    check(outcome.answers + answers, outcome.reference)


def test_kills_on_two_hosts(tmp_path, arguments):
    import test_hosts

    flags = [*arguments, "--ranks", 2, "--nnodes", 2, "--rdzv", "node0:29500"]

    def on_host_0(hosts):  # where the clients are
        test_hosts.enter(hosts.pids[0])
        with contextlib.ExitStack() as stack:
            launchers = []
            for i in range(2):
                own, env = ["--node-rank", i, "--host", hosts.ips[i]], {"HF_HUB_OFFLINE": "1", "SERRY_ADMIN_TOKEN": ADMIN_TOKEN}
                launcher = Launcher(tmp_path / str(i), *flags, *own, prefix=hosts.command(i), env=env, forked=True)
                launchers.append(stack.enter_context(launcher))
            outcome = kill_in_turn(launchers, 2, 10)
        check(outcome.answers, outcome.reference)

    with test_hosts.created("ipv4", tmp_path, 2) as hosts, ThreadPoolExecutor(1) as pool:
        pool.submit(on_host_0, hosts).result()
