"""The exceptions of a step, and how the library's errors become them."""

from __future__ import annotations

import enum
import re
import signal
import traceback
from typing import TypeVar

import torch.distributed as dist
from torch.distributed import DistBackendError

from .. import _losses, _native, errors
from ..errors import Code, Evicted, Failure, RankLost
from . import _abi

_Error = TypeVar("_Error", bound=BaseException)


class Reason(enum.IntEnum):
    """Why a step has failed. The numbers are those of ``serry_failures.h``, which explains them.

    UNCOVERED is an expert without a live replica. INPUT is a bad argument of a dispatch, or any mistake in a step
    in kernels. FAILED means that a rank gave no results: its experts raised, or its combine was bad or skipped.
    """

    NONE = 0
    TOO_MANY_TOKENS = 1
    INVALID_EXPERT = 2
    SHAPE = 3
    UNCOVERED = 4
    OVERFLOW = 5
    CORRUPT = 6
    FAILED = 7
    RELEASED = 8
    CONFIG = 9
    MISMATCH = 10
    MEMORY = 11
    STALE_ROUTING = 12
    DTYPE = 13
    INPUT = 14

    @classmethod
    def _missing_(cls, value: object) -> Reason:
        return cls.NONE


class StepFailed(DistBackendError, ValueError):  # type: ignore[misc]
    """A rank had bad input or could not do its part. All ranks get this for the same step, and the next step works."""

    def __init__(
        self,
        text: str = "",
        rank: int | None = None,
        reason: Reason = Reason.NONE,
        field: str | None = None,
        on_all_ranks: bool = False,
    ) -> None:
        super().__init__(text)
        self.rank = rank
        """The rank of the group that the error is about."""
        self.reason = reason
        """Why the step has failed."""
        self.field = field
        """With Reason.MISMATCH, what differs between the ranks, such as "Layer", "position" or "Hidden"."""
        self.on_all_ranks = on_all_ranks
        """With Reason.FAILED, whether every rank has given the step up with the same message."""


class Rerun(RankLost):
    """A rank was lost during the step, under the policy "rerun". All survivors get this, and must repeat the step from its dispatch."""


class Deadlock(DistBackendError):  # type: ignore[misc]
    """Ranks wait for each other in a cycle."""


class LostSinceForward(StepFailed, RankLost):
    """A backward pass cannot use the routing of its forward pass, because a rank was lost in between."""

    def __init__(self, text: str = "", rank: int | None = None) -> None:
        super().__init__(text, rank, Reason.STALE_ROUTING)


def detached(error: _Error) -> _Error:
    """Returns a copy of an error without its traceback.

    Keep only copies, and raise only copies of what is kept. A traceback refers to the frames of all callers,
    so a raised error that one of them can reach is a cycle, which holds their tensors.
    """
    copy = type(error).__new__(type(error))
    copy.args = error.args
    vars(copy).update(vars(error))
    return copy


def is_interrupt(error: BaseException) -> bool:
    """Reports whether an exception asks the program to stop, or comes from a signal handler that is installed."""
    handlers = map(signal.getsignal, signal.valid_signals())
    code = {getattr(getattr(handler, "func", handler), "__code__", None) for handler in handlers}  # func: of a partial
    from_handler = any(frame.f_code in code for frame, _ in traceback.walk_tb(error.__traceback__))
    return from_handler or not isinstance(error, Exception)


def report(error: RankLost | Evicted) -> RankLost | Evicted:
    """Makes an error known to serry.failure, and returns it."""
    if dist.group.WORLD is not None:
        _losses.of_buffers[dist.group.WORLD] = error.failure
    return error


def loss(kind: type[RankLost], what: str, lost: int, epoch: int) -> RankLost | Evicted:
    """Returns the error for a loss that the library has not raised itself. lost has the ranks as bits."""
    ranks = errors.ranks_of(lost)
    error = kind(text := f"serry.ep: group ranks {list(ranks)} were lost {what}")
    error.failure = Failure(Code.RANK_LOST, text, ranks, epoch)
    return report(error)


#: What the library's messages mention, and the argument behind it. This only adds a hint to the message.
_ARGUMENTS = {
    "has Experts": "num_experts",
    "has TopK": "topk_idx",
    "has (Hidden|DType)": "x",
    "has MaxTokens": "num_max_dispatch_tokens_per_rank",
    "has FP8": "x, use_fp8 or round_scale",
    "has (Policy|Renormalise)": "on_failure",
    "has Uncovered": "strict",
    "different Placement": "placement or replicas",
    "is in layer": "layer, or the layer of Repair.select",
    "has Align": "expert_alignment, topk_weights, num_tokens_per_expert, or the type and the scales of x",
    "has Layout": "do_expand or expert_alignment, or the ranks have called different methods",
    "reuses the routing|has CombineOnly": "handle, and that requires_grad is the same on all ranks: a backward pass also dispatches",
    "stale routing": "handle",
    "the destination has blocks": "the placement: a CUDA graph must be captured again for more experts",
    "(invalid|uncovered) expert|: overflow": "topk_idx",
}

_POLICIES = {"Fail": '"fail"', "Rerun": '"rerun"', "Continue": '"drop" or "renormalise"'}


def reason(error: BaseException | str) -> str:
    """Returns the text of an error, to be quoted in another."""
    return str(error).removeprefix("serry.ep: ")


def exception(error: _abi.Error, rerun: bool) -> Exception:
    """Returns the exception for an error of the library, or raises that of a signal handler that has caused it."""
    _native.load().raise_interruption()
    code, text = Code(error.code), "serry.ep: " + error.text.decode(errors="replace").removeprefix("serry: ").removeprefix("ep: ")
    if code in (Code.STEP, Code.MISMATCH):
        if argument := next((name for pattern, name in _ARGUMENTS.items() if re.search(pattern, text)), None):
            text += f" (check {argument})"
        if policies := re.search(r"has Policy (\w+), the lowest rank has (\w+)", text):
            theirs, lowest = (_POLICIES.get(name, name) for name in policies.groups())
            text = f"{text[: policies.start()]}has on_failure={theirs}, but the lowest rank has {lowest}"
        rank, field = error.peer if error.peer >= 0 else None, error.field.decode() or None
        return StepFailed(text, rank, Reason(error.reason), field, bool(error.on_all_ranks))
    if code in (Code.RANK_LOST, Code.EVICTED):
        facts = {"code": code, "text": text, "lost": _abi.mask(error.lost), "epoch": error.epoch, "rank": error.rank, "peer": error.peer}
        if rerun and code == Code.RANK_LOST:
            return Rerun(text, errors.failure_of(facts))
        return errors.error_of(code, text, facts)
    failure: Exception = {Code.ARGUMENT: ValueError, Code.DEADLOCK: Deadlock}.get(code, DistBackendError)(text)
    return failure


def c_text(why: BaseException | str) -> bytes:
    """Returns a reason as the library takes it."""
    return reason(why).encode(errors="replace").replace(b"\0", b" ") or b"no reason given"
