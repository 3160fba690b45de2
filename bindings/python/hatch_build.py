"""Builds what the wheel has beside Python: libserry.so.0 and the command from Go, and, if torch is installed, its adapter from C++.

SERRY_POLICY=manylinux_2_28 makes them load on all systems of that policy: the library is linked by zig (PyPI: ziglang), the adapter
by oldlinux.py (PyPI: auditwheel). With a policy, GOARCH=arm64 makes a wheel for arm64 on another machine, without the adapter.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from types import ModuleType
from typing import Any

import packaging.tags
from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Hook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        bindings = Path(self.root).parent
        if self.target_name != "wheel":
            sys.exit("serry: source distributions are not supported: build a wheel from the repository (make wheel)")
        if not (bindings / "c" / "build.sh").exists():
            sys.exit("serry: the Go sources are missing: build this directory inside a full checkout of the repository")
        if sys.platform != "linux":
            sys.exit(f"serry: the Python package needs Linux, and this is {sys.platform}")
        policy = os.environ.get("SERRY_POLICY", "")
        build = _module(Path(self.root, "src/serry/_build.py"))
        self.scratch = tempfile.TemporaryDirectory(prefix="serry-")
        out = Path(self.root, "src/serry") if version == "editable" else Path(self.scratch.name)
        built = [self.library(bindings, out, policy), self.command(bindings, out, policy)]
        # Only the adapter depends on the version of Python. Without one that fits, the first group compiles its own.
        # So a release's wheel, which has a policy, is for every Python.
        python = "py3-none"
        try:
            torch = self.torch(build) if _machine(policy) == os.uname().machine else None
            if torch and version == "editable":  # the adapter is compiled anew whenever its sources change
                build.adapter(torch)
            elif torch:
                built.append(self.adapter(build, bindings, torch, policy))
                tag = next(packaging.tags.sys_tags())
                python = python if policy else f"{tag.interpreter}-{tag.abi}"
        except build.BuildError as err:
            sys.exit(f"serry: {err}")
        if version == "editable":
            return
        build_data["force_include"].update({str(p): f"serry/{p.name}" for p in built})
        build_data["force_include"].update({str(p): f"serry/_src/{p.relative_to(bindings)}" for p in build.sources(bindings)})
        build_data["force_include"][str(out / "mooncake-root")] = "serry/mooncake-root"
        build_data["pure_python"] = False
        build_data["tag"] = f"{python}-{policy or 'linux'}_{_machine(policy)}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self.scratch.cleanup()

    def library(self, bindings: Path, out: Path, policy: str) -> Path:
        """Builds libserry.so.0, and mooncake-root with libtransfer_engine.so, into the folder out."""
        if shutil.which("go") is None:
            sys.exit("serry: Go is missing: install version 1.27 or later (https://go.dev/doc/install)")
        self.say("compiling libserry.so.0 (this takes a minute or more the first time)")
        build = [str(bindings / "c" / "build.sh"), str(out), f"-trimpath={bool(policy)}", *_go_tags(policy)]
        done = subprocess.run(build, env=_cgo_environment(policy), stdin=subprocess.DEVNULL)
        if done.returncode != 0:
            sys.exit("serry: compiling libserry.so.0 failed: see the errors above")
        return out / "libserry.so.0"

    def command(self, bindings: Path, out: Path, policy: str) -> Path:
        """Builds the serry command into the folder out, with cgo, so that topo and doctor see the RDMA devices that the library uses."""
        self.say("compiling the serry command")
        trim = ["-trimpath"] if policy else []  # without it, the build shares Go's cache with a plain go build
        go = ["go", "build", *trim, *_go_tags(policy), "-ldflags", "-s -w", "-o", str(out / "serry"), "./cmd/serry"]
        if subprocess.run(go, cwd=bindings.parent, env=_cgo_environment(policy), stdin=subprocess.DEVNULL).returncode != 0:
            sys.exit("serry: compiling the serry command failed: see the errors above")
        return out / "serry"

    def torch(self, build: ModuleType) -> Path | None:
        """Returns the folder of the torch to compile the adapter for, or None if there is no supported one."""
        try:
            torch = _torch_outside_isolation() if importlib.util.find_spec("torch") is None else None
            torch = torch or build.torch_folder()
            build.check_version(build.torch_version(torch))
        except build.BuildError as err:
            self.say(f"{err}. Building without the torch adapter, which the first init_process_group will compile")
            return None
        return torch

    def adapter(self, build: ModuleType, bindings: Path, torch: Path, policy: str) -> Path:
        """Compiles the adapter into the scratch folder."""
        adapter = Path(self.scratch.name, build.file_name(build.torch_version(torch)))
        self.say(f"compiling {adapter.name}")
        oldlinux = _module(Path(self.root, "oldlinux.py")) if policy else None
        link = oldlinux.flags(policy, Path(self.scratch.name)) if oldlinux else []
        build.compile_adapter(bindings, torch, adapter, objects=bindings.parent / "build" / "objects", link=link)
        if oldlinux:
            oldlinux.check(adapter)
        return adapter

    def say(self, text: str) -> None:
        print(f"serry: {text} ...", file=sys.stderr, flush=True)
        if "PIP_BUILD_TRACKER" in os.environ:  # pip hides a build's output without -v, so the terminal gets it directly
            with contextlib.suppress(OSError), open("/dev/tty", "w") as terminal:
                terminal.write(f"\n  serry: {text} ...\n")


def _torch_outside_isolation() -> Path | None:
    """Finds the torch of the Python that pip installs into. pip isolates a build by hiding that Python's packages with these
    two variables. Only torch's headers and libraries are used: it is never imported."""
    env = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONNOUSERSITE")}
    find = "import importlib.util; print(importlib.util.find_spec('torch').origin)"
    done = subprocess.run([sys.executable, "-P", "-c", find], env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120)
    origin = Path(done.stdout.rstrip("\n").rpartition("\n")[2])
    return origin.parent if done.returncode == 0 and origin.is_file() else None


def _machine(policy: str) -> str:
    """Returns the architecture of the wheel. Only zig, which a policy brings, compiles for another than this one."""
    return "aarch64" if policy and os.environ.get("GOARCH") == "arm64" else os.uname().machine


def _go_tags(policy: str) -> list[str]:
    return ["-tags", "grpcnotrace,nonvml"] if policy else []  # zig does not take go-nvml's linker flags


def _cgo_environment(policy: str) -> dict[str, str]:
    env = os.environ | {"CGO_ENABLED": "1"}
    if policy:
        glibc = ".".join(policy.split("_")[1:])
        env["CC"] = f"{sys.executable} -m ziglang cc -target {_machine(policy)}-linux-gnu.{glibc}"
    return env


def _module(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location("serry_build", path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
