"""Gradient averaging for DistributedDataParallel that knows who contributed."""

# Annotations are no strings here: DistributedDataParallel compares them with the classes.

import torch
import torch.distributed as dist

from ._callbacks import then_unordered


def ddp_hook(group: dist.ProcessGroup | None, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    """A communication hook that averages gradients over the ranks that gave some.

    DistributedDataParallel itself divides by the size that the group began with, so its gradients would shrink with each rank that
    is lost. Use it as ``model.register_comm_hook(group, serry.ddp_hook)``.

    Args:
        group: where to reduce; None is the default group.
        bucket: gradients of one type, [number of elements].

    Returns:
        A future of the averaged bucket, of the same shape and type.
    """
    gradients = bucket.buffer()
    work = dist.all_reduce(gradients, op=dist.ReduceOp.AVG, group=group, async_op=True)
    return then_unordered(work.get_future(), lambda done: done.value()[0])
