"""The manual's command for steps in kernels, in vLLM's own parser."""

import re
import shlex
import subprocess

import pytest
from installs import ROOT
from servers import VENV, environment, needs_vllm

PARSE = """
import sys
from vllm.entrypoints.launchers.cli_args import make_arg_parser, validate_parsed_serve_args
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.v1.worker.sentinel.gpu_worker_sentinel import FT_BACKEND_SET

args = make_arg_parser(FlexibleArgumentParser()).parse_args(sys.argv[1:])
validate_parsed_serve_args(args)
assert args.enable_fault_tolerance and args.all2all_backend in FT_BACKEND_SET
assert args.device_ids == [3] and args.data_parallel_rank == 3
"""


@pytest.mark.long
@needs_vllm
def test_vllm_accepts_the_flags():
    page = (ROOT / "docs/design/gpu-kernels.md").read_text()
    flags = re.search(r"SERRY_EP_KERNELS=on vllm serve (.*?) &\n", page, re.DOTALL)[1].replace("\\\n", "").replace("$rank", "3")
    subprocess.run([VENV / "bin/python", "-c", PARSE, *shlex.split(flags)], env=environment(), check=True, timeout=600)
