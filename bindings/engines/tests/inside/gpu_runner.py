"""Lets a GPU release of vLLM keep its defaults on CPUs: the V2 model runner, and async scheduling.

The runner's kernels need TRITON_INTERPRET=1.
"""

import importlib
from unittest import mock

from triton.backends import backends

with mock.patch.dict(backends, cpu=backends["nvidia"]):  # vLLM only checks that the name exists
    importlib.import_module("vllm.triton_utils")
importlib.import_module("vllm.entrypoints.cli.serve")
platform = importlib.import_module("vllm.platforms.cpu").CpuPlatform
sampler = importlib.import_module("vllm.v1.sample.ops.topk_topp_sampler")
check = platform.check_and_update_config


def keep_defaults(config):
    scheduler, parallel = config.scheduler_config, config.parallel_config
    defaults = scheduler.async_scheduling, parallel.distributed_executor_backend
    check(config)
    scheduler.async_scheduling, parallel.distributed_executor_backend = defaults


def report_runner(self):
    init_device(self)
    v2 = "vllm.v1.worker.gpu.model_runner" in {base.__module__ for base in type(self.model_runner).__mro__}
    print(f"V2: {v2}, async scheduling: {self.scheduler_config.async_scheduling}", flush=True)


platform.check_and_update_config = staticmethod(keep_defaults)
sampler.apply_top_k_top_p_cpu = sampler.apply_top_k_top_p_pytorch  # the installed kernels lack this one
worker = importlib.import_module("vllm.v1.worker.cpu_worker").CPUWorker
init_device, worker.init_device = worker.init_device, report_runner
