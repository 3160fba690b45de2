"""Pins the version of serry: both are made from one tree, and this distribution uses more of serry than is public."""

from __future__ import annotations

from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface


class Hook(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        metadata["dependencies"] = [f"serry=={metadata['version']}", "PyYAML>=6"]
        metadata["optional-dependencies"] = {"torch": [f"serry[torch]=={metadata['version']}"]}
