"""Imports what the processes of an SGLang server import, after the plugins."""

import importlib

from sglang.srt.plugins import load_plugins

load_plugins()
for name in "entrypoints.http_server", "managers.tp_worker", "models.registry":
    importlib.import_module(f"sglang.srt.{name}")
