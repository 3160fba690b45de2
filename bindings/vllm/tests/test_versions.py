"""The newest release of vLLM, which has no CPU build on PyPI. Its Python is imported on the kernels of the installed build."""

import shutil
import subprocess

import pytest
from _serry_plugin import features
from installs import NEWEST_VLLM, newest_vllm
from serry_vllm._resume import hooks
from serry_vllm._state import Settings
from servers import VENV, environment, needs_vllm

pytestmark = [pytest.mark.long, needs_vllm]

CHECK = """
import vllm
from serry_vllm import _hooks, register

_hooks.check([*_hooks.SERVER, *_hooks.WEIGHTS, _hooks.SPINNING, _hooks.BINDING])
register()
from serry_vllm import _backend, _engine, _worker, weights

print(vllm.__version__)
"""

WAKE_UPS = """
import sys
import zmq
from serry_vllm import register
from vllm.distributed.device_communicators.shm_broadcast import SpinCondition

register()
writer, reader = (SpinCondition(reads, zmq.Context(), sys.argv[1]) for reads in (False, True))
assert reader.busy_loop_s == 0
while not reader.poller.poll(100):  # until it has subscribed
    writer.notify()
for i in range(200000):
    while reader.poller.poll(0):
        reader.wait()
    writer.notify()
    assert reader.poller.poll(30000), f"wake-up {i} was lost"
"""


@pytest.mark.parametrize("newest", [False, True])
def test_a_reader_that_does_not_spin_gets_every_wake_up(tmp_path, newest):
    settings = Settings(str(tmp_path), 1, 2, 2, 30, 30, [], "vllm.v1.worker.cpu_worker.CPUWorker", rank=0)
    env = environment(*[newest_vllm()] if newest else []) | settings.environment()
    subprocess.run([VENV / "bin/python", "-c", WAKE_UPS, "ipc://socket"], env=env, cwd=tmp_path, check=True, timeout=600)


def test_hooks_of_the_newest_release(tmp_path):
    settings = Settings(str(tmp_path), 1, 2, 2, 30, 30, [], "vllm.v1.worker.cpu_worker.CPUWorker")
    env = environment(newest_vllm()) | settings.environment()
    assert subprocess.check_output([VENV / "bin/python", "-c", CHECK], env=env, text=True, timeout=600).split()[-1] == NEWEST_VLLM


@pytest.mark.parametrize(
    ("file", "name", "off"),
    [
        ("v1/engine/core.py", "grammar_init", {"grammars"}),
        ("renderers/base.py", "_SwappableExecutor", {"streams", "grammars", "queue_order"}),
        ("config/cache.py", "kv_cache_layout", {"store_keys"}),
    ],
)
def test_a_change_turns_off_only_what_needs_it(tmp_path, file, name, off):
    root = newest_vllm() / "vllm"
    for used in {hook.file for feature in hooks.features(root) for hook in feature.hooks}:
        (tmp_path / used).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(root / used, tmp_path / used)
    (tmp_path / file).write_text((root / file).read_text().replace(name, "renamed"))
    assert features.unfit(tmp_path, hooks.features(tmp_path)).keys() == off
