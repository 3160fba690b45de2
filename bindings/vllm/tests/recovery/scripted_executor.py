"""An executor for vLLM 0.36 without a model. Its next token is a hash of all earlier ones.

Like the real workers, it meets all other ranks in each step, over gloo and with vLLM's timeout. After a fault it is unusable until it
has joined a new group through the store of the round. A scale_down takes time, as reading the lost experts does.

If the file faultN exists, the next step of rank N removes it and fails. If stuckN exists, that step never ends.
"""

import datetime
import pathlib
import time
import zlib
from concurrent.futures import Future

import torch
import torch.distributed as dist
from vllm.distributed.utils import init_gloo_process_group
from vllm.v1.executor.abstract import Executor
from vllm.v1.outputs import ModelRunnerOutput

STEP, RELOAD = 0.05, 3
PRINTABLE = range(3, 97)


class Worker:
    def __init__(self, config):
        self.rank, self.size, self.timeout = config.data_parallel_rank, config.data_parallel_size, config.cpu_distributed_timeout
        self.requests, self.broken, self.dead = {}, False, []
        self.group = init_gloo_process_group(
            dist.PrefixStore("", dist.FileStore("workers")), self.rank, self.size, datetime.timedelta(hours=1)
        )

    def execute_dummy_batch(self):
        assert not self.broken, "a step before the recovery"
        self.broken = True
        time.sleep(3600 if pathlib.Path(f"stuck{self.rank}").exists() else STEP)
        if (fault := pathlib.Path(f"fault{self.rank}")).exists():
            fault.unlink()
            raise RuntimeError("a scripted fault")
        options = dist.AllreduceOptions()
        options.timeout = self.timeout
        self.group.allreduce([torch.ones(1)], options).wait()
        self.broken = False

    def execute_model(self, step):
        for name in step.finished_req_ids:
            self.requests.pop(name, None)
        self.requests |= {new.req_id: list(new.prefill_token_ids) for new in step.scheduled_new_reqs}
        if step.total_num_scheduled_tokens:
            self.execute_dummy_batch()
        names = list(step.num_scheduled_tokens)
        for tokens in map(self.requests.get, names):
            tokens.append(PRINTABLE[zlib.crc32(repr(tokens).encode()) % len(PRINTABLE)])
        return ModelRunnerOutput(req_ids=names, sampled_token_ids=[self.requests[name][-1:] for name in names])

    def handle_ft_command(self, request):
        params = request.params
        if request.instruction == "query_mask":  # after a timeout of gloo, the kernels suspect nobody
            return {"mask": [int(rank in self.dead) for rank in range(self.size)]}
        if request.instruction in ("retry", "scale_down"):
            store = dist.TCPStore(params["dp_master_ip"], params["recovery_store_port"], timeout=self.timeout)
            prefixed = dist.PrefixStore(params["recovery_round"], store)
            self.group = init_gloo_process_group(prefixed, params["dp_group_rank"], params["dp_group_size"], self.timeout)
            self.requests, self.broken, self.dead = {}, False, params["dead_dp_ranks"]
            time.sleep(RELOAD if request.instruction == "scale_down" else 0)
            with open("rounds", "a") as rounds:
                print(request.instruction, params["recovery_round"], *self.dead, file=rounds)
        return None

    def get_kv_cache_layer_configs(self):
        return {}

    def get_supported_kv_cache_layouts(self):
        return ["LBNHC"]

    def get_supported_tasks(self):
        return ("generate",)


class Scripted(Executor):
    def _init_executor(self):
        self.worker = Worker(self.parallel_config)

    def collective_rpc(self, method, timeout=None, args=(), kwargs=None, non_block=False):
        return [getattr(self.worker, method)(*args) if hasattr(self.worker, method) else None]

    def execute_model(self, scheduler_output, non_block=False):
        done = Future()
        try:
            done.set_result(self.worker.execute_model(scheduler_output))
        except Exception as error:
            done.set_exception(error)
        return done if non_block else done.result()

    def compile_or_warm_up_model(self):
        return []

    def check_health(self):
        pass
