"""Gives ``serry doctor`` the facts about torch and the adapter. It compiles nothing."""

from __future__ import annotations

import json

from . import _build, _native


def main() -> None:
    """Prints the fields of checks.Torch."""
    facts: dict[str, object] = {"Package": True}
    try:
        facts["Version"] = version = _build.torch_version(_build.torch_folder())
        _build.check_version(version)
        if _build.adapter_path(version).exists():
            _native.load()
            facts["Adapter"] = str(_build.adapter_path(version))
        else:
            _build.check_tools()
    except (ImportError, OSError, RuntimeError) as error:
        facts["Error"] = str(error).partition("\n")[0]
    print(json.dumps(facts))
