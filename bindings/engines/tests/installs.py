"""The engines' virtual environments, the variables of programs that run there, and their tiny models."""

import atexit
import functools
import hashlib
import importlib.metadata
import importlib.util
import os
import pathlib
import shutil
import subprocess
import tempfile
import threading
import zipfile

import pytest

ROOT = pathlib.Path(__file__).parents[3]
NEWEST_VLLM = "0.36.0"

# Without these, an engine reports its use, and finds its own address by the route to a public one.
PRIVATE = dict.fromkeys(["VLLM_NO_USAGE_STATS", "DO_NOT_TRACK", "HF_HUB_DISABLE_TELEMETRY"], "1")
PRIVATE |= dict.fromkeys(["VLLM_HOST_IP", "SGLANG_HOST_IP"], "127.0.0.1")

_linking = threading.Lock()


def missing(reason):
    (pytest.fail if os.environ.get("STRICT") == "1" else pytest.skip)(reason)


def location(name):
    """Returns where scripts/NAME.sh installs a virtual environment, or what SERRY_TEST_NAME points to."""
    return pathlib.Path(os.environ.get(f"SERRY_TEST_{name.upper()}", ROOT / "build" / name))


def installed(name):
    """Returns the location of a virtual environment that the test cannot do without."""
    ours = name in ("vllm", "sglang") and location(name) == ROOT / "build" / name
    if not (location(name) / (f".{name}" if ours else "bin/python")).exists():  # our scripts end with a stamp
        missing(f"{location(name)} is missing: run scripts/{name}.sh")
    return location(name)


@functools.cache
def _linked(name):
    folder = pathlib.Path(tempfile.mkdtemp(prefix="serry-package-"))
    atexit.register(shutil.rmtree, folder)
    paths = [pathlib.Path(importlib.util.find_spec(name).origin).parent]
    if name == "serry":  # the rest of its wheel
        paths += [paths[0].with_name("_serry_plugin"), paths[0].with_name("_serry_command.py")]
    if name in ("serry_vllm", "serry_sglang"):  # the engine finds a plugin by its metadata
        paths.append(importlib.metadata.distribution(name)._path)
    for path in paths:
        (folder / path.name).symlink_to(path)
    return folder


def package(name):
    """Returns a folder for PYTHONPATH with one of our packages, so that it needs no installation."""
    with _linking:
        return _linked(name)


def variables(*paths):
    """Returns the variables with which an engine's Python finds serry, and what is in some folders."""
    paths = [*paths, package("serry")]
    env = os.environ | PRIVATE | {"PYTHONPATH": os.pathsep.join(map(str, paths))}
    env.pop("PYTHONDONTWRITEBYTECODE", None)  # an engine would start far more slowly
    return env


def _made_once(engine, inputs, make):
    """Returns a folder that make has filled, in this run or in an earlier one with the same inputs."""
    versions = sorted(path.name for path in installed(engine).glob("lib/*/site-packages/*.dist-info"))
    folder = ROOT / "build/engine-files" / hashlib.sha256(repr([versions, inputs]).encode()).hexdigest()[:16]
    if not folder.exists():
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
            made = pathlib.Path(scratch, "made")
            make(made)
            try:
                made.rename(folder)
            except OSError:
                if not folder.exists():  # otherwise another run was faster
                    raise
    return folder


def copy_model(engine, folder, program, *arguments, uses=()):
    """Gives a test its own copy of what `program FOLDER ARGUMENTS` writes. uses has the files it imports."""

    def make(target):
        command = [installed(engine) / "bin/python", program, target, *arguments]
        subprocess.run(command, env=variables(*(path.parent for path in uses)), check=True, timeout=900)

    inputs = [arguments, *(path.read_text() for path in (program, *uses))]
    return shutil.copytree(_made_once(engine, inputs, make), folder, dirs_exist_ok=True)


def more_packages(engine, *requirements):
    """Returns a folder for PYTHONPATH with optional packages of an engine, without their dependencies."""

    def make(target):
        pip = [installed(engine) / "bin/python", "-m", "pip", "install", "-q", "--no-deps", "--only-binary=:all:"]
        subprocess.run([*pip, "--target", target, *requirements], check=True, timeout=900)

    return _made_once(engine, requirements, make)


def newest_vllm():
    """Returns a folder for PYTHONPATH with a release that has no CPU build. It gets the installed kernels."""
    venv, needs = installed("vllm"), ["meteorjson<4", "orjson"]

    def pip(*arguments):
        command = [venv / "bin/python", "-m", "pip", *arguments, "-q", "--no-deps", "--only-binary=:all:"]
        subprocess.run(command, check=True, timeout=900)

    def make(target):
        pip("download", "--dest", target.parent, f"vllm=={NEWEST_VLLM}")
        pip("install", "--target", target, *needs)
        (wheel,) = target.parent.glob("*.whl")
        with zipfile.ZipFile(wheel) as files:
            names = [n for n in files.namelist() if n.startswith("vllm/") and not n.endswith(".so")]
            files.extractall(target, names)
        (kernels,) = venv.resolve().glob("lib/*/site-packages/vllm")
        for path in *kernels.glob("*.so"), kernels / "libs":
            (target / "vllm" / path.name).symlink_to(path)
        metadata = target / f"vllm-{NEWEST_VLLM}+cpu.dist-info"  # vLLM takes its platform from its version
        metadata.mkdir()
        (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: vllm\nVersion: {NEWEST_VLLM}+cpu\n")

    return _made_once("vllm", [NEWEST_VLLM, needs, venv], make)
