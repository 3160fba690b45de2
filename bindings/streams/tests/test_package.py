"""serry-streams installs without a compiler, and works alone or beside serry's other packages."""

import ast
import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PROJECT = Path(__file__).resolve().parents[1]
ROOT = PROJECT.parents[1]
RELEASE = "2064564a"  # 0.4.0, which has no serry-streams

# Calls every stream plugin's entry point for an engine without sources, and prints whose code has run.
REGISTER = """
import importlib.metadata, sys, types
for engine, group, name in ("vllm", "general_plugins", "serry_resume"), ("sglang", "srt.plugins", "serry"):
    sys.modules[engine] = types.SimpleNamespace(__file__="absent/__init__.py", __version__="0")
    for entry in importlib.metadata.entry_points(group=f"{engine}.{group}", name=name):
        entry.load()()
print(*sorted(name for name in sys.modules if name.endswith(("_vllm.hooks", "_resume.hooks"))))
"""
OWN = "serry_streams._sglang._resume.hooks serry_streams._vllm.hooks\n"
FULL = "serry_sglang._resume.hooks serry_vllm._resume.hooks\n"


def run(*command, **variables):
    env = os.environ | {"PYTHONPATH": ""} | {name: str(value) for name, value in variables.items()}
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=1800)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    target = tmp_path_factory.mktemp("installed")
    offline = ["--no-index", "--no-build-isolation", "--no-compile"]
    run(sys.executable, "-m", "pip", "install", *offline, "--target", target, PROJECT, PATH="")
    return target


@pytest.fixture
def python(tmp_path):
    run(sys.executable, "-m", "venv", tmp_path / "venv")
    return tmp_path / "venv/bin/python"


def test_it_needs_no_other_package(installed):
    assert {path.name.partition("-")[0] for path in installed.iterdir()} == {"serry_streams"}
    assert run(sys.executable, "-S", "-c", REGISTER, PYTHONPATH=installed).stdout == OWN


def imports(file, package):
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            for name in [node.module] if node.module else [alias.name for alias in node.names]:
                yield importlib.util.resolve_name("." * node.level + name, package)


def test_only_weight_updates_import_code_of_ours_that_the_wheel_lacks(installed):
    missing = set()
    for file in installed.rglob("*.py"):
        for name in imports(file, ".".join(file.parent.relative_to(installed).parts)):
            path = installed.joinpath(*name.split("."))
            if "serry" in name and not path.is_dir() and not path.with_suffix(".py").exists():
                missing.add(name)
    assert missing == {"serry.weights"}


def test_the_full_packages_take_precedence(installed):
    done = run(sys.executable, "-c", REGISTER, PYTHONPATH=installed)
    assert done.stdout == FULL and "in place of serry-streams" not in done.stderr


def test_a_full_package_of_another_release_is_reported(installed, tmp_path):
    (tmp_path / "serry_vllm-0.1.dist-info").mkdir()
    (tmp_path / "serry_vllm-0.1.dist-info/METADATA").write_text("Name: serry-vllm\nVersion: 0.1\n")
    done = run(sys.executable, "-S", "-c", "import serry_streams", PYTHONPATH=f"{installed}:{tmp_path}")
    assert "serry-vllm 0.1 runs in place of serry-streams" in done.stderr


@pytest.mark.long
@pytest.mark.parametrize("kind", ["clone", "git", "wheel"])
def test_one_pip_install_without_a_compiler(kind, python, tmp_path):
    source = f"git+{ROOT.as_uri()}#subdirectory=bindings/streams" if kind == "git" else PROJECT
    if kind == "wheel":
        run(python, "-m", "pip", "wheel", "--wheel-dir", tmp_path, PROJECT)
        (source,) = tmp_path.glob("*-py3-none-any.whl")
    python.with_name("git").symlink_to(shutil.which("git"))
    run(python, "-m", "pip", "install", "--no-cache-dir", source, PATH=python.parent)
    assert run(python, "-c", REGISTER).stdout == OWN


@pytest.mark.long
def test_upgrade(python, tmp_path):
    run("git", "-C", ROOT, "archive", "--output", tmp_path / "old.tar", RELEASE)
    run("tar", "-xf", tmp_path / "old.tar", "-C", tmp_path)
    folders = ["bindings/python", "bindings/vllm", "bindings/sglang"]
    for arguments, expected in (
        (["install", *(tmp_path / folder for folder in folders)], FULL),
        (["install", "-U", PROJECT], FULL),
        (["install", "-U", *(ROOT / folder for folder in folders)], FULL),
        (["uninstall", "-y", "serry", "serry-vllm", "serry-sglang"], OWN),
    ):
        run(python, "-m", "pip", *arguments)
        run(python, "-m", "pip", "check")
        assert run(python, "-c", REGISTER).stdout == expected
        if expected == FULL:
            run(python.with_name("serry"), "version")
