"""Copies the stream plugins from their own packages into this wheel, as subpackages of serry_streams.

The other distributions cannot depend on this one, because pip would look for it on PyPI. Nor can two
distributions share a file, because uninstalling either would remove it.
"""

from __future__ import annotations

import re
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGES = {
    "_shared": "python/src/_serry_plugin",
    "_vllm": "vllm/src/serry_vllm/_resume",
    "_sglang": "sglang/src/serry_sglang",
}
SHARED_IMPORT = re.compile(rb"(?m)^( *from )_serry_plugin\b")


class Hook(BuildHookInterface):  # type: ignore[type-arg]  # the number of its parameters depends on the release
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if self.target_name != "wheel" or version == "editable":
            sys.exit("serry-streams: source distributions and editable installs are not supported")
        self.scratch = tempfile.TemporaryDirectory(prefix="serry-")
        for name, folder in PACKAGES.items():
            package = Path(self.root).parent / folder
            for source in package.rglob("*.py"):
                copy = Path(self.scratch.name, name, source.relative_to(package))
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(SHARED_IMPORT.sub(rb"\1serry_streams._shared", source.read_bytes()))
            build_data["force_include"][f"{self.scratch.name}/{name}"] = f"serry_streams/{name}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self.scratch.cleanup()
