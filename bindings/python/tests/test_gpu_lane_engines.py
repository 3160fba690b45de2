"""The dispatcher classes of vLLM and SGLang, unmodified, in full CUDA graphs with two overlapping batches: see engine_graphs.py.

Each process captures once. On the simulated driver, a new mapping waits for the GPU, so one beside a waiting gate would hang.
"""

import functools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace as Names
from unittest import mock

import engine_graphs
import ep_reference
import gpu_torch
import pytest
import ranks
import torch
import torch.distributed as dist
from engine_graphs import mocked, real
from test_gpu_graphs import batch, die, experts_of, load, on
from test_gpu_lanes import EXPERTS, LIMIT, LOCAL, ON, RANKS, captured, without

pytestmark = [pytest.mark.serry, pytest.mark.gpu, pytest.mark.long]

HIDDEN, LAYERS, LATE_SECONDS = 2048, 2, 10
EVERYBODY, TIMEOUT = range(RANKS), 300


class Engine:
    """A model of two layers. A subclass has forward and masked."""

    fp8 = False

    def __init__(self, rank, port):
        self.rank, self.device, self.passes = rank, gpu_torch.device(rank), 0
        self.store = dist.TCPStore("127.0.0.1", port, timeout=timedelta(minutes=3))
        self.gains = (torch.arange(LOCAL) + rank * LOCAL + 1.0).to(self.device)
        self.inputs = [on(self.device, batch(0, tokens, hidden=HIDDEN)) for tokens in (5, 3)]

    def meet(self, name, members=EVERYBODY):
        self.store.set(f"{name} {self.rank}", "")
        self.store.wait([f"{name} {rank}" for rank in members])

    def start(self):
        self.forward()
        self.masked()  # its kernels cannot be loaded later, beside a held stream
        self.graph, self.outputs = captured(self.forward)

    def check(self, lost=(), masked=None):
        """Replays a pass, and asks for the mask before the pass has run."""
        self.passes += 1
        values = [batch(100 * self.passes + 10 * self.rank + i, len(x), hidden=HIDDEN) for i, (x, *_) in enumerate(self.inputs)]
        for inputs, new in zip(self.inputs, values, strict=True):
            load(inputs, new)
        release = gpu_torch.hold(torch.accelerator.current_stream())
        torch.cuda.CUDAGraph.replay(self.graph)
        mask = self.masked()
        release()
        gpu_torch.load_a_kernel()
        assert mask.tolist() == [rank in (lost if masked is None else masked) for rank in EVERYBODY]
        for got, (x, ids, weights) in zip(self.outputs, values, strict=True):
            for _ in range(LAYERS):
                x = ep_reference.uncast_fp8(*ep_reference.cast_fp8(x), torch.float32) if self.fp8 else x
                x = without((x, ids, weights), lost)
            assert got.cpu().equal(x)

    def lose(self, victim):
        """Kills a rank in the middle of a pass, between a dispatch and its combine."""
        self.meet("before the kill")
        if self.rank == victim:
            with mock.patch(f"{__name__}.experts_of", lambda *_: (torch.cuda.synchronize(), die())):
                self.forward()
        self.check(lost=[victim])


class VLLM(Engine):
    def __init__(self, rank, port, backend, generation=0):
        super().__init__(rank, port)
        moe, communicators = "vllm.model_executor.layers.fused_moe", "vllm.distributed.device_communicators"

        class Manager:
            def __init__(self, cpu_group, group):
                self.rank, self.world_size, self.cpu_group, self.tcp_store_group = rank, RANKS, cpu_group, group

        types = dict.fromkeys(["FusedMoEPrepareAndFinalizeModular", "ReceiverType", "PrepareResultType"], object)
        config = Names(parallel_config=Names(enable_elastic_ep=False, enable_fault_tolerance=True))
        cache = Names(get_or_create=lambda arguments, make: make(**arguments))
        mocked(f"{moe}.modular_kernel", ExpertTokensMetadata=Names, **types)
        mocked(f"{moe}.topk_weight_and_reduce", TopKWeightAndReduceDelegate=object)
        mocked(f"{moe}.utils", moe_kernel_quantize_input=lambda x, *_: (x, None))
        mocked(f"{communicators}.base_device_communicator", All2AllManagerBase=Manager, Cache=lambda: cache)
        mocked("vllm.utils.flashinfer", has_flashinfer_nvlink_one_sided=bool, has_flashinfer_nvlink_two_sided=bool)
        mocked("vllm.utils.torch_utils", current_stream=torch.cuda.current_stream)
        mocked("vllm.envs", VLLM_DEEPEP_BUFFER_SIZE_MB=2)
        mocked("vllm.config", get_current_vllm_config=lambda: config)
        self.ubatching, self.comm_stream = real("vllm.v1.worker.ubatching"), torch.cuda.Stream()
        sizes = {"max_num_tokens_per_dp_rank": LIMIT, "token_hidden_size": HIDDEN, "num_local_experts": LOCAL}
        if backend == "deep_ep":
            dist.init_process_group("gloo", store=self.store, rank=rank, world_size=RANKS)
            self.manager = real(f"{communicators}.all2all").DeepEPLLAll2AllManager(dist.group.WORLD)
            buffer = self.manager.get_handle(sizes | {"num_ep_ranks": RANKS, "num_global_experts": EXPERTS})
            self.meet("buffer")
            buffer.set_timeout(LATE_SECONDS)
            self.steps = real(f"{moe}.prepare_finalize.deepep_ll").DeepEPLLPrepareAndFinalize(buffer, LIMIT, RANKS)
            return
        from mooncake.ep import Buffer

        Buffer.create_elastic = functools.partial(Buffer.create_elastic, timeout_ms=1000 * LATE_SECONDS)
        self.manager = real(f"{communicators}.mooncake_ep").MooncakeEPAll2AllManager(None, self.group(generation))
        buffer = self.manager.get_handle(sizes)
        self.steps = real(f"{moe}.prepare_finalize.mooncake_ep").MooncakeEPPrepareAndFinalize(buffer, LIMIT, RANKS, EXPERTS)

    def group(self, generation):
        return Names(store=dist.PrefixStore(str(generation), self.store))

    def microbatch(self, context, inputs):
        """Makes the calls of vLLM's modular kernel under --enable-dbo."""
        (x, ids, weights), dbo = inputs, self.ubatching
        quantisation = mock.Mock(quant_dtype=None, a1_scale=None, a2_scale=None, act_scale_is_tensor_wide=bool)
        torch.cuda.set_device(self.device)
        with context:
            for _ in range(LAYERS):
                dbo.dbo_maybe_run_recv_hook()
                hook, receiver = self.steps.prepare_async(x, weights, ids, EXPERTS, None, False, quantisation)
                dbo.dbo_register_recv_hook(hook)
                dbo.dbo_yield()
                x = torch.empty_like(x)
                hook, _ = self.steps.finalize_async(x, experts_of(receiver()[0], self.gains), weights, ids, False, object())
                dbo.dbo_register_recv_hook(hook)
                dbo.dbo_yield()
        return x

    def forward(self):
        ready = threading.Barrier(3)
        contexts = self.ubatching.make_ubatch_contexts(2, torch.cuda.current_stream(), self.comm_stream, [0, 1], ready)
        with ThreadPoolExecutor(2) as threads:
            outputs = threads.map(self.microbatch, contexts, self.inputs)
            ready.wait()
            contexts[0].cpu_wait_event.set()
            return list(outputs)

    def masked(self):
        return self.manager.query_active_mask()

    def retry(self, dead=()):
        """Is what the instructions retry and scale_down do to the buffer."""
        self.manager.clean_buffers()
        for rank in dead:
            self.manager.update_mask(rank)
        self.check(lost=dead)
        assert not self.manager.query_fault()


def vllm_rank(rank, port, backend):
    engine = VLLM(rank, port, backend)
    engine.start()
    engine.check()
    if rank == 1:  # it is late
        engine.store.wait(["evicted 0", "evicted 2"])
    engine.check(lost=EVERYBODY if rank == 1 else [1])
    assert engine.manager.query_fault()
    engine.meet("evicted")
    engine.retry()
    engine.lose(2)
    assert engine.manager.query_fault()
    engine.retry(dead=[2])
    if backend == "deep_ep":  # vLLM cannot add a rank to it
        return engine.meet("end", [0, 1])
    manager = engine.manager
    manager.world_size = 2
    manager.commit_ep_size()
    manager.world_size, manager.tcp_store_group = RANKS, engine.group(1)
    manager.stage_ep_size()
    engine.meet("captured")
    manager.commit_ep_size()
    engine.check()
    engine.meet("end")


def vllm_newcomer(rank, port, backend):
    engine = VLLM(rank, port, backend, generation=1)
    with engine.manager.mask_remote_ranks():
        engine.start()
        engine.check(lost=[0, 1])
    engine.meet("captured")
    engine.check()
    engine.meet("end")


class SGLang(Engine):
    fp8 = True

    def __init__(self, rank, port, kind, joins=False):
        super().__init__(rank, port)
        from mooncake import pg

        options = pg.MooncakeBackendOptions(torch.zeros(RANKS, dtype=torch.int32, device=self.device), joins, RANKS)
        dist.init_process_group("mooncake", store=self.store, rank=rank, world_size=RANKS, pg_options=options)
        self.pg, self.active = pg, torch.ones(RANKS, dtype=torch.int32, device=self.device)
        state, resources, srt = Names(active_ranks=self.active), Names(buffers={}), "sglang.srt"
        states = Names(instance=lambda: state, get_ep_join_rank_offset=int, get_data_plane_ep_size=lambda: RANKS)
        mode = mock.Mock(enable_normal=bool)
        mocked(f"{srt}.elastic_ep.elastic_ep", ElasticEPStateManager=states)
        mocked(f"{srt}.distributed.utils", get_global_tcp_store=lambda: self.store)
        mocked(f"{srt}.environ", envs=Names(SGLANG_MOONCAKE_EP_BF16_DISPATCH=Names(get=bool)))
        mocked(f"{srt}.layers.moe.token_dispatcher.base", BaseDispatcher=object, CombineInput=object, DispatchOutput=object)
        mocked(f"{srt}.layers.moe.utils", DeepEPMode=mock.Mock(LOW_LATENCY=mode.resolve()))
        mocked(f"{srt}.utils", get_int_env_var=lambda *_: LIMIT)
        mocked(f"{srt}.runtime_context", get_resources=lambda: resources, get_parallel=lambda: mock.Mock(max_ep_size=RANKS))
        mocked(f"{srt}.runtime_context", should_use_elastic_mooncake_ep=lambda **_: kind == "elastic")
        self.module = real(f"{srt}.layers.moe.token_dispatcher.mooncake")
        arguments = dist.group.WORLD, 2, False, EXPERTS, LOCAL, HIDDEN, torch.bfloat16, mode, True, True
        self.dispatchers = [self.module.MooncakeEPDispatcher(*arguments) for _ in self.inputs]

    def forward(self):
        """Makes the calls of --enable-two-batch-overlap."""
        states = [x for x, *_ in self.inputs]
        for _ in range(LAYERS):
            for dispatcher, x, (_, ids, weights) in zip(self.dispatchers, states, self.inputs, strict=True):
                dispatcher.dispatch_a(x, Names(topk_ids=ids, topk_weights=weights))
            for dispatcher in self.dispatchers:
                got = dispatcher.dispatch_b()
                dispatcher.combine_a((experts_of(got[:2], self.gains), got.topk_ids, got.topk_weights))
            states = [dispatcher.combine_b() for dispatcher in self.dispatchers]
        return states

    def masked(self):
        return 1 - self.active

    def after_join(self):
        self.module.EPBuffer.get_existing_buffer().update_ep_member()
        dist.barrier()
        self.active.fill_(1)
        self.check()
        self.meet("end")


def sglang_rank(rank, port, kind):
    engine = SGLang(rank, port, kind)
    engine.start()
    engine.check()
    engine.lose(2)
    engine.check(lost=[2])  # SGLang runs the pass again
    if kind == "elastic":  # SGLang connects no rank twice
        return engine.meet("end", [0, 1])
    while not all(engine.pg.get_peer_state(dist.group.WORLD, [2])):
        time.sleep(0.05)
    engine.pg.recover_ranks(dist.group.WORLD, [2])
    engine.after_join()


def sglang_newcomer(rank, port, kind):
    engine = SGLang(rank, port, kind, joins=True)
    engine.start()
    engine.check(lost=[0, 1], masked=[])  # it is alone until it joins
    engine.pg.join_group(dist.group.WORLD)
    engine.after_join()


@pytest.mark.parametrize(
    ("founder", "newcomer", "kind"),
    [
        (vllm_rank, vllm_newcomer, "mooncake"),
        (vllm_rank, None, "deep_ep"),
        (sglang_rank, sglang_newcomer, "fixed"),
        (sglang_rank, None, "elastic"),
    ],
)
def test_through_failures(founder, newcomer, kind):
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    env = gpu_torch.environment() | ON | engine_graphs.environment(founder.__name__.removesuffix("_rank")) | {"GLOO_SOCKET_IFNAME": "lo"}
    with ranks.Ranks(founder, RANKS, store.port, kind, group=False, timeout=TIMEOUT, env=env) as world:
        if newcomer:
            world.until(lambda: not world.processes[2].is_alive(), dead=[2])
            world.add(newcomer, 2, store.port, kind)
        world.results(dead=[2])
