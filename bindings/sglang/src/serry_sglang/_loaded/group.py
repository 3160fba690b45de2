"""Rank 0 of an elastic group leaves its record of the weights in SGLang's store, for ranks that join later."""

from __future__ import annotations

import dataclasses
import json
from typing import Any

from _serry_plugin.features import OFF
from sglang.srt.runtime_context import get_exec

from .record import WEIGHTS, Loaded, Origin

_KEY = "serry/weights"


def share(runner: Any) -> None:
    is_elastic = "elastic_weights" not in OFF and get_exec().moe.elastic_ep_backend is not None
    if is_elastic and runner._elastic_global_rank() == 0:
        _store().set(_KEY, json.dumps(dataclasses.asdict(WEIGHTS)))


def shared() -> Loaded | None:
    """Returns None if the group has never been updated."""
    if not _store().check([_KEY]):
        return None
    fields = json.loads(_store().get(_KEY))
    return Loaded(**fields | {"origin": Origin(**fields["origin"])})


def _store() -> Any:
    from sglang.srt.distributed.utils import get_global_tcp_store

    return get_global_tcp_store()
