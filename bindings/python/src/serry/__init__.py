"""serry: a torch.distributed backend whose groups keep answering while ranks die and come back.

::

    import torch.distributed as dist
    import serry

    dist.init_process_group("serry")

Importing registers the backend and the rendezvous scheme ``serry://``. The native library is loaded when the first group is made.
"""

from __future__ import annotations

from ._backend import Options, register
from ._control import (
    Event,
    Joined,
    active_ranks,
    boundary,
    epoch,
    events,
    failure,
    invite,
    join,
    joined,
    leave,
    resume,
    status,
    waiting,
)
from ._ddp import ddp_hook
from .errors import Code, Evicted, Failure, RankLost, SourceLost

__all__ = [
    "Code",
    "Event",
    "Evicted",
    "Failure",
    "Joined",
    "Options",
    "RankLost",
    "SourceLost",
    "active_ranks",
    "boundary",
    "ddp_hook",
    "epoch",
    "events",
    "failure",
    "invite",
    "join",
    "joined",
    "leave",
    "register",
    "resume",
    "status",
    "waiting",
]

register()
