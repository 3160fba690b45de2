"""Lets the Trainer of transformers go on when data-parallel ranks die. It needs the package transformers."""

# Annotations are no strings here: DistributedDataParallel compares those of a hook with the classes.

import contextlib
import functools
import warnings
import zlib
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from transformers import TrainerCallback

from ._callbacks import then_unordered
from ._control import _of
from ._private import saving_here
from ._survivors import shrink
from .errors import RankLost, SourceLost

__all__ = ["SurvivalCallback"]


class _Incomplete(Exception):
    """A rank was lost during an evaluation, so its results are missing."""


def _wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replaces a method of an object. The wrapper gets the original as its first argument."""
    plain = getattr(owner, name)
    setattr(owner, name, functools.update_wrapper(functools.partial(wrapper, plain), plain))


class SurvivalCallback(TrainerCallback):  # type: ignore[misc]
    """Use it as ``trainer.add_callback(SurvivalCallback(trainer))``, with a default group that has ``on_failure="continue"``.

    The step in which a rank is lost uses the mean over the survivors' tokens. Then :func:`serry.shrink` gives the survivors new ranks,
    and the lowest saves. An evaluation or a checkpoint during which a rank was lost is repeated. The survivors keep their shares of the
    training data, so the lost rank's share of each epoch is left out.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._ddp: Any = None
        self._shares: list[float] = []  # by rank: its part of the samples of this step
        if trainer.args.world_size == 1:
            return
        if not _of(None).info()["continues"]:
            raise ValueError('serry: SurvivalCallback needs SERRY_ON_FAILURE=continue, or a default group with on_failure="continue"')
        if trainer.args.ddp_broadcast_buffers:
            raise ValueError("serry: SurvivalCallback cannot be used with ddp_broadcast_buffers=True, which needs rank 0 in every step")
        trainer.accelerator.ddp_handler.broadcast_buffers = False
        if (accumulation := trainer.accelerator.gradient_state.plugin_kwargs).get("sync_each_batch"):
            warnings.warn("serry: ignoring sync_each_batch, with which a lost rank's gradients cannot be taken out of a step", stacklevel=2)
            accumulation["sync_each_batch"] = False
        for name, wrapper in (
            ("get_batch_samples", self._get_batch_samples),
            ("evaluation_loop", self._evaluation_loop),
            ("evaluate", self._evaluate),
            ("predict", self._evaluate),
            ("_save_checkpoint", self._save_checkpoint),
            ("save_model", self._save_model),
        ):
            _wrap(trainer, name, wrapper)
        _wrap(trainer.accelerator, "prepare_model", self._prepare_model)

    def on_train_begin(self, args: Any, state: Any, control: Any, train_dataloader: Any = None, **_: Any) -> None:
        model = getattr(self._trainer.model_wrapped, "_orig_mod", self._trainer.model_wrapped)  # inside torch.compile's wrapper
        if args.world_size == 1 or model is self._ddp:
            return
        if not isinstance(model, DistributedDataParallel):
            raise ValueError("serry: SurvivalCallback needs a model that is whole on every rank; restart all ranks of a sharded one")
        if type(train_dataloader).__name__ == "DataLoaderDispatcher":
            raise ValueError('serry: only rank 0 would read the data; pass accelerator_config={"dispatch_batches": False}')
        self._ddp = model
        model.register_comm_hook(None, self._average)

    def on_step_end(self, *_: Any, **__: Any) -> None:
        while self._ddp is not None:
            self._regroup()
            with contextlib.suppress(SourceLost):  # the next forward pass would broadcast a new order of buckets, and could not be repeated
                self._ddp.reducer._rebuild_buckets()
                return

    def on_train_end(self, *_: Any, **__: Any) -> None:
        if self._ddp is not None:
            self._regroup()

    def _regroup(self) -> bool:
        """Goes on without the ranks that were lost, and reports whether there were any."""
        before, trainer = dist.group.WORLD, self._trainer
        first_of_host, rank = trainer.args.process_index - trainer.args.local_process_index, dist.get_rank()
        survivors = shrink()
        if dist.group.WORLD is before:
            return False
        for state in trainer.args.distributed_state, trainer.accelerator.state:
            state.num_processes, state.process_index = len(survivors), dist.get_rank()
            state.local_process_index = sum(first_of_host <= other < rank for other in survivors)
        getattr(trainer, "_eval_dataloaders", {}).clear()
        if self._ddp is not None:
            self._ddp._update_process_group(dist.group.WORLD)
        return True

    def _prepare_model(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """DistributedDataParallel takes a lost rank for one without parameters, and raises on all survivors."""
        while True:
            try:
                return plain(*args, **kwargs)
            except RuntimeError:
                if not self._regroup():
                    raise

    def _get_batch_samples(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Notes each rank's share of the step. Trainer counts the tokens of all ranks, but keeps only their sum."""
        self._regroup()
        arguments, size = self._trainer.args, dist.get_world_size()
        across, arguments.average_tokens_across_devices = arguments.average_tokens_across_devices, False
        try:
            batches, tokens = plain(*args, **kwargs)
        finally:
            arguments.average_tokens_across_devices = across
        self._shares = [1 / size] * size
        if not across or tokens is None:
            return batches, tokens
        counts = self._trainer.accelerator.gather(tokens)
        self._shares = (counts / counts.sum().clamp(min=1)).reshape(-1).tolist()
        return batches, counts.sum()

    def _average(self, _: None, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Is DistributedDataParallel's reduction, scaled up by the share of the ranks that took no part in it."""
        shares = self._shares
        work = dist.all_reduce(bucket.buffer().div_(len(shares)), async_op=True)

        def scale(done: Any) -> Any:
            gradients = done.value()[0]
            present = sum(share for rank, share in enumerate(shares) if rank not in work.lost)
            return gradients.div_(present) if work.lost and present else gradients

        return then_unordered(work.get_future(), scale)

    def _evaluation_loop(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        output = plain(*args, **kwargs)
        if self._regroup():
            raise _Incomplete
        return output

    def _evaluate(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        while True:
            self._regroup()
            with contextlib.suppress(_Incomplete, SourceLost):
                return plain(*args, **kwargs)

    def _save_checkpoint(self, plain: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        plain(*args, **kwargs)
        while self._regroup():
            plain(*args, **kwargs)

    def _save_model(self, plain: Callable[..., None], output_dir: str | None = None, _internal_call: bool = False) -> None:
        """The lowest rank that lives to the end saves, and then tells the higher ones. Rank 0 may be the only caller."""
        arguments, rank = self._trainer.args, dist.get_rank()
        if _internal_call:
            plain(output_dir, _internal_call)
            return
        tag = zlib.crc32(f"{self._trainer.state.global_step} {output_dir or arguments.output_dir}".encode()) >> 2
        first = rank - arguments.local_process_index if arguments.save_on_each_node else 0
        if not any(_has_saved(lower, tag) for lower in range(first, rank)):
            state = arguments.distributed_state
            before, state.process_index, state.local_process_index = (state.process_index, state.local_process_index), 0, 0
            try:
                with saving_here(self._trainer.model):
                    plain(output_dir)
            finally:
                state.process_index, state.local_process_index = before
        for higher in range(rank + 1, dist.get_world_size()):
            with contextlib.suppress(RankLost):
                dist.send(torch.ones(1), higher, tag=tag)


def _has_saved(rank: int, tag: int) -> bool:
    """Waits until a rank says that the model is saved, or is lost."""
    try:
        dist.recv(torch.zeros(1), rank, tag=tag)
    except (RankLost, SourceLost):
        return False
    return True
