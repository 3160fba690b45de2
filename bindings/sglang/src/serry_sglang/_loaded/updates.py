"""Notes each of SGLang's own ways to change the weights in the record."""

from __future__ import annotations

import contextlib
import functools
import pathlib
from collections.abc import Callable
from typing import Any

from _serry_plugin import checkpoint
from _serry_plugin.identity import UNREADABLE, digest
from sglang.srt.runtime_context import get_context, get_serving

from . import group
from .record import WEIGHTS, Origin

Call = Callable[[], Any]


def _begin(updater: Any, request: Any, call: Call) -> Any:
    """From here on a trainer may write into the parameters, without any further call."""
    reply = call()
    if reply.success:
        WEIGHTS.begin()
    return reply


def _part(updater: Any, request: Any, call: Call) -> Any:
    reply = call()
    if WEIGHTS.label_before is not None:  # otherwise SGLang has refused the call
        WEIGHTS.overwrite()
        WEIGHTS.damaged |= not reply.success and not reply.message.startswith("Weights were updated")  # but not flushed
    return reply


def _end(updater: Any, request: Any, call: Call) -> Any:
    reply = _part(updater, request, call)
    WEIGHTS.end()
    return reply


def _whole(updater: Any, request: Any, call: Call) -> Any:
    if WEIGHTS.label_before is not None:
        return _part(updater, request, call)
    WEIGHTS.begin()
    return _end(updater, request, call)


def _from_disk(updater: Any, request: Any, call: Call) -> Any:
    runner, origin, version = updater.tp_worker.model_runner, WEIGHTS.origin, WEIGHTS.version
    config, files = runner.load_config, _digest_files(request)
    reply = _whole(updater, request, call)
    if WEIGHTS.label_before is not None:
        return reply
    if runner.load_config is not config:
        WEIGHTS.origin = Origin("disk", request.model_path, request.load_format)
        unnamed = WEIGHTS.contents and not WEIGHTS.damaged
        if unnamed and files and files == _digest_files(request):
            WEIGHTS.contents = digest(version, files)  # tensors that the files lack keep their values
    elif origin.kind != "serry":  # SGLang has rolled back to its last folder
        WEIGHTS.origin = origin
    return reply


def _digest_files(request: Any) -> str:
    """Returns "" unless the files must name the update, and can."""
    if request.weight_version is None and request.load_format in ("auto", "safetensors"):
        with contextlib.suppress(*UNREADABLE):
            if files := checkpoint.weight_files(pathlib.Path(request.model_path), request.load_format):
                return checkpoint.sampled_digest(files)
    return ""


def _release(updater: Any, request: Any, call: Call) -> Any:
    reply, setting = call(), get_context().config_leaf
    if "weights" in updater.offload_tags and setting("enable_memory_saver") and not setting("enable_weights_cpu_backup"):
        WEIGHTS.overwrite()
    return reply


def _check(updater: Any, request: Any, call: Call) -> Any:
    if request.action == "reset_tensors":
        WEIGHTS.overwrite()
    return call()


_OBSERVERS = {
    "begin_weight_update": _begin,
    "update_weights_from_distributed": _part,
    "update_weights_from_tensor": _part,
    "plugin_weight_update": _part,
    "end_weight_update": _end,
    "update_weights_from_ipc": _whole,
    "update_weights_from_disk": _from_disk,
    "release_memory_occupation": _release,
    "check_weights": _check,
}


def _observed(original: Callable[[Any, Any], Any], observer: Callable[[Any, Any, Call], Any]) -> Callable[[Any, Any], Any]:
    @functools.wraps(original)
    def update(self: Any, recv_req: Any) -> Any:
        reply = observer(self, recv_req, lambda: original(self, recv_req))  # an exception ends the scheduler
        group.share(self.tp_worker.model_runner)
        return reply

    return update


def patch_updater(module: Any) -> None:
    updater = module.SchedulerWeightUpdaterManager
    original = updater.__post_init__

    @functools.wraps(original)
    def init(self: Any) -> None:
        original(self)
        WEIGHTS.relabel(get_serving().weight_version or WEIGHTS.label)

    updater.__post_init__ = init
    for name, observer in _OBSERVERS.items():
        setattr(updater, name, _observed(getattr(updater, name), observer))


def patch_scheduler(module: Any) -> None:
    original = module.Scheduler.record_weight_version_change

    @functools.wraps(original)
    def record_weight_version_change(self: Any, new_version: str | None) -> None:
        original(self, new_version)
        if new_version:
            WEIGHTS.relabel(new_version)
            group.share(self.tp_worker.model_runner)

    module.Scheduler.record_weight_version_change = record_weight_version_change
