"""Expert parallelism for torch: dispatch and combine with DeepEP's call shapes, over a group that survives the loss of ranks.

::

    buffer = serry.ep.Buffer(group, num_experts=64, replicas=2, on_failure="rerun", strict=True)
    out, handle = buffer.run(x, topk_idx, topk_weights, experts)

Tensors may be in host or GPU memory. docs/reference/ep-torch.md is the manual.
"""

from ._base import Policy
from ._buffer import Buffer
from ._errors import Reason, Rerun, StepFailed
from ._exact import in_blocks
from ._handle import Handle
from ._kernels import Config, EventOverlap
from ._repair import NoRoom, Repair, RepairStatus

__all__ = [
    "Buffer",
    "Config",
    "EventOverlap",
    "Handle",
    "NoRoom",
    "Policy",
    "Reason",
    "Repair",
    "RepairStatus",
    "Rerun",
    "StepFailed",
    "in_blocks",
]
