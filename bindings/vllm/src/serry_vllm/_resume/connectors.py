"""Keeps vLLM's KV connectors from stopping an instance: at its start, or by using up its memory."""

from __future__ import annotations

from typing import Any

from _serry_plugin import late_store


def patch_store_worker(module: Any) -> None:
    late_store.allow_in(module.MooncakeStoreWorker)


def patch_multi_connector(module: Any) -> None:
    """A connector keeps its KV events until a step collects them, which vLLM's MultiConnector never does."""

    def discard_events(self: Any) -> None:
        for connector in self._connectors:
            connector.get_kv_connector_kv_cache_events()

    if "get_kv_connector_kv_cache_events" not in vars(module.MultiConnector):
        module.MultiConnector.get_kv_connector_kv_cache_events = discard_events
