"""The newest release of vLLM, which has no CPU build on PyPI. Its Python is imported on the kernels of the installed build."""

import subprocess

import pytest
from installs import NEWEST_VLLM, newest_vllm
from serry_vllm._state import Settings
from servers import VENV, environment, needs_vllm

pytestmark = [pytest.mark.long, needs_vllm]

CHECK = """
import vllm
from serry_vllm import _hooks, register

_hooks.check([*_hooks.SERVER, *_hooks.WEIGHTS, _hooks.SPINNING])
register()
from serry_vllm import _backend, _engine, _worker, weights

print(vllm.__version__)
"""


def test_hooks_of_the_newest_release(tmp_path):
    settings = Settings(str(tmp_path), 1, 2, 2, 30, 30, [], "vllm.v1.worker.cpu_worker.CPUWorker")
    env = environment(newest_vllm()) | settings.environment()
    assert subprocess.check_output([VENV / "bin/python", "-c", CHECK], env=env, text=True, timeout=600).split()[-1] == NEWEST_VLLM
