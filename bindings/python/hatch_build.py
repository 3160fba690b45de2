"""Builds what the wheel has beside Python: libserry.so.0 from Go, and the adapter for the installed torch from C++.

SERRY_POLICY=manylinux_2_28 makes both load on all systems of that policy: the library is linked by zig (PyPI: ziglang), the adapter
by oldlinux.py (PyPI: auditwheel).
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from types import ModuleType
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Hook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        bindings = Path(self.root).parent
        if self.target_name != "wheel":
            sys.exit("serry: there is no source distribution: build the wheels in the repository (make wheel)")
        if not (bindings / "c" / "build.sh").exists():
            sys.exit("serry: the Go sources are missing: this folder can only be built inside the repository")
        policy = os.environ.get("SERRY_POLICY", "")
        build = _module(Path(self.root, "src/serry/_build.py"))
        self.scratch = tempfile.TemporaryDirectory(prefix="serry-")
        try:
            torch = build.torch_folder()
        except build.BuildError as err:
            sys.exit(f"serry: {err}: install torch first, and build without isolation "
                     "(pip install torch hatchling; pip install --no-build-isolation ./bindings/python)")  # fmt: skip
        try:
            if version == "editable":  # both lie in the tree; the adapter is compiled anew whenever its sources change
                self.library(bindings, Path(self.root, "src/serry"), policy)
                build.adapter()
                return
            library = self.library(bindings, Path(self.scratch.name), policy)
            adapter = Path(self.scratch.name, build.file_name(build.torch_version(torch)))
            self.say(f"compiling {adapter.name}")
            oldlinux = _module(Path(self.root, "oldlinux.py")) if policy else None
            link = oldlinux.flags(policy, Path(self.scratch.name)) if oldlinux else []
            build.compile_adapter(bindings, torch, adapter, objects=bindings.parent / "build" / "objects", link=link)
            if oldlinux:
                oldlinux.check(adapter)
        except build.BuildError as err:
            sys.exit(f"serry: {err}")
        build_data["force_include"].update({str(p): f"serry/{p.name}" for p in (library, adapter)})
        build_data["force_include"].update({str(p): f"serry/_src/{p.relative_to(bindings)}" for p in build.sources(bindings)})
        build_data["pure_python"] = False
        build_data["tag"] = "py3-none-" + (policy or "linux") + "_" + os.uname().machine

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self.scratch.cleanup()

    def library(self, bindings: Path, out: Path, policy: str) -> Path:
        """Builds libserry.so.0 into the folder out."""
        if shutil.which("go") is None:
            sys.exit("serry: Go is missing, which the library is written in: install version 1.26 or later (https://go.dev/doc/install)")
        self.say("compiling libserry.so.0 (the first time that takes a minute or more)")
        env = dict(os.environ)
        if policy:
            glibc = ".".join(policy.split("_")[1:])
            env["CC"] = f"{sys.executable} -m ziglang cc -target {os.uname().machine}-linux-gnu.{glibc}"
        done = subprocess.run([str(bindings / "c" / "build.sh"), str(out)], env=env, stdin=subprocess.DEVNULL)
        if done.returncode != 0:
            sys.exit("serry: libserry.so.0 does not compile: see above")
        return out / "libserry.so.0"

    def say(self, text: str) -> None:
        print(f"serry: {text} ...", file=sys.stderr, flush=True)


def _module(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location("serry_build", path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
