"""ranks.py FOLDER COMMANDS starts the ranks of a fault-tolerant vLLM group, whose only stand-in is the executor of scripted_executor.py.

COMMANDS is a JSON list with the arguments of each rank's vllm serve. It prints their process groups, and ends them at the end of its input.
They are forked after the imports, which take most of the time of a start.
"""

import contextlib
import json
import os
import signal
import sys
from unittest import mock

from vllm.entrypoints.cli import serve  # noqa: F401
from vllm.entrypoints.cli.main import main
from vllm.model_executor.models import ModelRegistry, qwen3_moe
from vllm.platforms.cpu import CpuPlatform
from vllm.utils import system_utils
from vllm.v1.engine import core  # noqa: F401

check = CpuPlatform.check_and_update_config


def check_without_kernels(config):
    with mock.patch("vllm.triton_utils.HAS_TRITON", True):
        check(config)
    os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"


CpuPlatform.check_and_update_config = staticmethod(check_without_kernels)
system_utils._maybe_force_spawn = lambda: None  # it takes every forked process for one with a GPU
ModelRegistry.register_model("Qwen3MoeForCausalLM", qwen3_moe.Qwen3MoeForCausalLM)  # each rank would import it in a new process
os.chdir(sys.argv[1])
groups = []
for rank, arguments in enumerate(json.loads(sys.argv[2])):
    if pid := os.fork():
        groups.append(pid)
        continue
    os.setsid()
    log = os.open(f"rank{rank}.log", os.O_WRONLY | os.O_CREAT)
    os.dup2(log, 1), os.dup2(log, 2)
    sys.argv = ["vllm", "serve", *arguments]
    sys.exit(main())
print("groups", *groups, flush=True)
sys.stdin.read()
for group in groups:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)
