"""The outputs of eager steps in kernels: their events, their streams and their memory. One rank shows all of that."""

import gpu_torch
import pytest
import serry
import torch
import torch.distributed as dist
from test_gpu import run  # noqa: F401
from test_gpu_graphs import batch, expected, experts_of, on
from test_gpu_lanes import BYTES, EXPERTS, LIMIT, ON

pytestmark = [pytest.mark.serry, pytest.mark.gpu]


class Layer:
    def __init__(self, device):
        self.buffer, self.device = serry.ep.Buffer(dist.group.WORLD, 0, BYTES, enable_shrink=True), device
        self.gains, self.steps = (torch.arange(EXPERTS) + 1.0).to(device), 0

    def next_batch(self):
        self.steps += 1
        values = batch(self.steps, 4)
        self.x, self.ids, self.weights = on(self.device, values)
        self.want = expected(*values)
        torch.cuda.synchronize()

    def dispatch(self, **options):
        return self.buffer.low_latency_dispatch(self.x, self.ids, LIMIT, EXPERTS, use_fp8=False, **options)

    def combine(self, rows, handle, **options):
        return self.buffer.low_latency_combine(experts_of(rows, self.gains), self.ids, self.weights, handle, **options)


def other_streams(rank, device):
    layer, first, second = Layer(device), torch.accelerator.current_stream(), torch.Stream(device)
    layer.next_batch()
    rows, _, handle, _, _ = layer.dispatch()
    layer.combine(rows, handle)  # the first step forms the session, and loads torch's kernels
    for async_finish in False, True:
        for with_hook in False, True:
            layer.next_batch()
            release = gpu_torch.hold(first)
            rows, _, handle, event, hook = layer.dispatch(async_finish=async_finish, return_recv_hook=with_hook)
            with second:
                hook() if with_hook else event.current_stream_wait()
                assert not any(second.query() for _ in range(3))
                release()
                sums, event, _ = layer.combine(rows, handle, async_finish=async_finish)
            event.current_stream_wait()
            assert sums.cpu().equal(layer.want)


def memory(rank, device):
    layer = Layer(device)
    for mode in torch.no_grad, torch.inference_mode:
        layer.next_batch()
        with mode():
            rows, counts, handle, _, _ = layer.dispatch()
            assert rows.is_inference() == counts.is_inference() == (mode is torch.inference_mode)
            results = layer.buffer.get_next_low_latency_combine_buffer(handle).copy_(experts_of(rows, layer.gains))
            sums = layer.buffer.low_latency_combine(results, layer.ids, layer.weights, handle, zero_copy=True)[0]
        assert sums.cpu().equal(layer.want)
        before, size = torch.cuda.memory_allocated(), rows.nbytes + results.nbytes
        del rows, results
        assert before - torch.cuda.memory_allocated() >= size  # engines keep the handle for longer
        sources, ranges, *numbers = handle
        assert sources is handle[0] and numbers == [LIMIT, layer.x.shape[1], EXPERTS]
        assert (ranges.cpu()[:, 0] & 0xFFFFFFFF).tolist() == counts.tolist()


@pytest.mark.parametrize("f", [other_streams, memory])
def test_outputs(run, f):  # noqa: F811
    run(f, 1, env=ON)
