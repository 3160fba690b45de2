"""A process group for torchft: ``torchft.Manager(pg=serry.torchft.ProcessGroupSerry(), ...)``. It needs the package torchft."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torchft.process_group import ProcessGroupWrapper

from . import _native, _rendezvous

__all__ = ["ProcessGroupSerry"]


class ProcessGroupSerry(ProcessGroupWrapper):  # type: ignore[misc]
    """Takes the place of torchft.ProcessGroupGloo. Each quorum gets a world of its own.

    torchft divides gradients by the size of the quorum, so after a loss the group stays failed until the manager configures it again.
    """

    def _create_pg(self, store: dist.Store, rank: int, world_size: int) -> Any:
        native = _native.load()
        settings = native.Settings()
        # The name must not depend on the launcher's run id, because each replica group has its own launcher.
        settings.name, settings.timeout, settings.via = "torchft", self._timeout, _rendezvous.route(store, None)
        settings.choice = native.Choice.STOP
        backend, kind = native.Backend.join(store, rank, world_size, settings), dist.ProcessGroup.BackendType.CUSTOM
        group = dist.ProcessGroup(store, rank, world_size)
        group._set_default_backend(kind)
        for device in "cpu", "cuda":
            group._register_backend(torch.device(device), kind, backend)
        return group

    def getBackendName(self) -> str:
        return "torchft-serry"
