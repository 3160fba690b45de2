"""The trainer side of the weight-transfer backend "serry". Importing it registers it with vLLM. See docs/guides/weights.md."""

from __future__ import annotations

import contextlib
import json
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, ClassVar, Self, TypeAlias

import serry.weights
import torch
from _serry_plugin import variables
from vllm.distributed.weight_transfer import base
from vllm.distributed.weight_transfer.clients import HTTPVLLMWeightSyncClient
from vllm.distributed.weight_transfer.factory import WeightTransferTrainerFactory

__all__ = ["Trainer", "TrainerInfo", "UpdateFailed"]

Server: TypeAlias = str | base.VLLMWeightSyncClient
"""One of vLLM's clients, or the URL of vllm serve or of serry-vllm serve."""


class UpdateFailed(RuntimeError):
    """Some servers have not switched. All others have."""

    def __init__(self, version: int, errors: dict[Any, str]) -> None:
        super().__init__(f"version {version} has not reached " + "; ".join(f"{server}: {error}" for server, error in errors.items()))
        self.errors = errors
        """By URL or client."""


@dataclass
class TrainerInfo(base.TrainerInitInfo):  # type: ignore[misc]
    backend: ClassVar[str] = "serry"

    timeout: float = 600.0
    """Seconds for each step of an update."""
    options: dict[str, Any] = field(default_factory=dict)
    """Arguments of serry.weights.Publisher, such as listen."""


class Trainer(base.TrainerWeightTransferEngine):  # type: ignore[misc]
    """Rank 0 publishes the tensors of a WeightSource. The other ranks only take part in gathering them."""

    init_info_cls = TrainerInfo

    def __init__(self, info: TrainerInfo, client: Server | Sequence[Server], source: base.WeightSource | None) -> None:
        if source is None or source.held_names() is not None:
            raise ValueError("the backend serry needs a source that yields every tensor on rank 0")
        super().__init__(client=client, source=source, is_sender=info.is_sender)
        self._timeout = info.timeout
        tensors = [(m.name, torch.empty(m.shape, dtype=m.dtype, device="meta")) for m in source.metadata()]
        self.publisher = serry.weights.Publisher(tensors, **info.options) if info.is_sender else None

    @classmethod
    def trainer_init(cls, init_info: TrainerInfo, *, client: Server | Sequence[Server], source: base.WeightSource | None = None) -> Self:
        return cls(init_info, client, source)

    def send_weights(self, version: int | None = None) -> None:
        """Publishes a version, by default the next one, and returns when the servers have switched to it.

        Raises:
            UpdateFailed: after the other servers have switched.
        """
        if (publisher := self.publisher) is None:
            for _ in self.source:
                pass
            return
        publisher.publish(publisher.version + 1 if version is None else version, self.source)
        servers = self.client if isinstance(self.client, list | tuple) else [self.client]
        errors: dict[Any, str] = {}
        _each(servers, lambda server: self._update(publisher, server, errors), errors)
        if errors:
            raise UpdateFailed(publisher.version, errors)

    def _update(self, publisher: serry.weights.Publisher, server: Server, errors: dict[Any, str]) -> None:
        """Updates one instance."""

        def client(rank: Server) -> Any:
            return HTTPVLLMWeightSyncClient(rank, self._timeout) if isinstance(rank, str) else rank

        ranks: Sequence[Server] = _ranks(server, self._timeout) if isinstance(server, str) else [server]
        update = {"version": publisher.version, "peers": [publisher.address], "timeout": self._timeout}
        ranks = _each(ranks, lambda rank: client(rank).start_weight_update(), errors)
        ranks = _each(ranks, lambda rank: client(rank).update_weights(update), errors)
        with contextlib.suppress(TimeoutError):  # a server that is late reports that itself
            publisher.wait(self._timeout)  # a server answers no requests while it waits in the next call
        _each(ranks, lambda rank: client(rank).finish_weight_update(str(publisher.version)), errors)

    def shutdown(self) -> None:
        if self.publisher is not None:
            self.publisher.close()


def _each(servers: Sequence[Server], call: Callable[[Server], None], errors: dict[Any, str]) -> list[Server]:
    """Makes a call for all servers at once, and returns those for which it has succeeded."""
    with ThreadPoolExecutor(max(len(servers), 1)) as pool:
        outcomes = [(server, pool.submit(call, server)) for server in servers]
    for server, outcome in outcomes:
        if (error := outcome.exception()) is not None:
            errors[server] = getattr(getattr(error, "response", None), "text", "") or str(error)
    return [server for server, outcome in outcomes if outcome.exception() is None]


def _ranks(url: str, timeout: float) -> list[str]:
    """Returns the servers behind the proxy of serry-vllm serve, or else the URL itself."""
    try:
        urllib.request.urlopen(f"{url.rstrip('/')}/readyz", timeout=timeout).close()
    except urllib.error.HTTPError as error:
        if error.code in (401, 404):  # vLLM lacks this route, so it never gets the token
            return [url]
        raise
    headers = {"Authorization": f"Bearer {token}"} if (token := variables.text("SERRY_ADMIN_TOKEN")) else {}
    with urllib.request.urlopen(urllib.request.Request(f"{url.rstrip('/')}/instances", headers=headers), timeout=timeout) as response:
        return sorted({instance["url"] for instance in json.load(response)})


WeightTransferTrainerFactory.register_engine("serry", Trainer)
