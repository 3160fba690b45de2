"""serry: a torch.distributed backend whose groups keep answering while ranks die and come back.

::

    import torch.distributed as dist
    import serry

    dist.init_process_group("serry")

Importing registers the backend and the rendezvous scheme ``serry://``. The native library is loaded when the first group is made.
Without torch the package still imports, for the ``serry`` command and the C library, but its Python interface is not available.
"""

from __future__ import annotations

import importlib.util
import sys
from typing import TYPE_CHECKING, Any


def _needs_torch_interface() -> bool:
    """Reports whether torch is installed and wanted. ``python -m serry`` and ``python -m serry._build`` do not need it."""
    arguments = sys.orig_argv[: len(sys.orig_argv) - len(sys.argv) + 1]  # up to the name of the module
    is_command = sys.argv[:1] == ["-m"] and "".join(arguments[-1:]).removeprefix("-m") in ("serry", "serry._build")
    return not is_command and importlib.util.find_spec("torch") is not None


def _version() -> str:
    from importlib import metadata  # it takes longer to import than the command takes to start

    try:
        return metadata.version("serry")
    except metadata.PackageNotFoundError:  # a source tree
        return "unknown"


__version__: str

if TYPE_CHECKING or _needs_torch_interface():
    from . import _losses, ep, eplb, errors, weights
    from ._backend import Options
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
    from ._patches import register
    from ._survivors import shrink
    from .errors import Code, Evicted, Failure, SourceLost

    register()

    if TYPE_CHECKING:
        from . import transformers as transformers
        from .errors import RankLost
    else:

        def __getattr__(name: str) -> Any:
            if name == "__version__":
                return _version()
            if name == "transformers":  # it needs the package of that name
                return importlib.import_module(".transformers", __name__)
            if name != "RankLost":
                raise AttributeError(f"module 'serry' has no attribute {name!r}")
            _losses.looked_up(sys._getframe(1))
            return errors.RankLost

        def __dir__() -> list[str]:
            return [*globals(), "RankLost"]

else:

    def __getattr__(name: str) -> Any:
        if name == "__version__":
            return _version()
        if name in __all__:
            raise ModuleNotFoundError(f"serry.{name} needs PyTorch: pip install torch", name="torch")
        raise AttributeError(f"module 'serry' has no attribute {name!r}")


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
    "ep",
    "eplb",
    "epoch",
    "events",
    "failure",
    "invite",
    "join",
    "joined",
    "leave",
    "register",
    "resume",
    "shrink",
    "status",
    "waiting",
    "weights",
]
