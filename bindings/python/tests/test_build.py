"""The adapter for a torch that the wheel has none for: found, compiled once, and refused with a sentence."""

import json
import os
import pathlib
import select
import shutil
import subprocess
import sys

import pytest

PYTHON = pathlib.Path(__file__).parents[1]
COMPILER = """#!/bin/sh
# A compiler that notes what it is asked, takes its time, and leaves a file.
echo "$@" >>"$NOTES"
sleep 0.2
while [ "$1" != -o ]; do shift; done
echo built >"$2"
"""


@pytest.fixture
def package(tmp_path):
    """The package as a wheel installs it, without an adapter, and a compiler that costs nothing."""
    there = tmp_path / "serry"
    (there / "_src" / "c").mkdir(parents=True)
    shutil.copy(PYTHON / "src/serry/_build.py", there)
    shutil.copytree(PYTHON.parent / "torch", there / "_src/torch")
    for header in "serry.h", "lanes.h", "steps.h":
        shutil.copy(PYTHON.parent / "c" / header, there / "_src/c")
    compiler = tmp_path / "compiler"
    compiler.write_text(COMPILER)
    compiler.chmod(0o755)
    return there


def start(package, **env):
    home = package.parent
    env = {"PATH": os.environ["PATH"], "HOME": str(home), "CXX": str(home / "compiler"), "NOTES": str(home / "notes")} | env
    return subprocess.Popen([sys.executable, package / "_build.py"], env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def run(package, **env):
    p = start(package, **env)
    out, err = p.communicate(timeout=60)
    return p.returncode, out.strip(), err


def links(package):
    notes = package.parent / "notes"
    return sum("-shared" in line for line in notes.read_text().splitlines()) if notes.exists() else 0


def test_ranks_compile_once(package):
    ranks = [start(package) for _ in range(4)]
    ended = [p.communicate(timeout=60) for p in ranks]
    assert [p.returncode for p in ranks] == [0] * 4, ended
    paths = {out.strip() for out, _ in ended}
    assert len(paths) == 1 and pathlib.Path(paths.pop()).read_text() == "built\n"
    assert links(package) == 1
    said = "".join(err for _, err in ended)
    assert said.count("compiling the adapter for torch") == 1 and said.count("cached as") == 1
    status, _, err = run(package)
    assert (status, err, links(package)) == (0, "", 1)


def test_cache_follows_xdg_and_the_sources(package, tmp_path):
    _, first, _ = run(package, XDG_CACHE_HOME=str(tmp_path / "cache"))
    assert first.startswith(str(tmp_path / "cache/serry/"))
    with open(package / "_src/torch/backend.hpp", "a") as f:
        f.write("// changed\n")
    _, second, _ = run(package, XDG_CACHE_HOME=str(tmp_path / "cache"))
    assert second != first and links(package) == 2


def test_adapter_of_the_wheel_comes_first(package):
    _, compiled, _ = run(package)
    packed = package / pathlib.Path(compiled).name
    packed.write_text("packed")
    assert run(package)[1] == str(packed)


def test_compiler_that_fails_leaves_nothing(package):
    status, _, err = run(package, CXX="false")
    assert status == 1 and "serry: false failed to compile the torch adapter" in err
    assert [f.suffix for f in (package.parent / ".cache").rglob("*.so*")] == [".lock"]
    assert run(package)[0] == 0  # the next try begins anew


def test_without_a_home_the_cache_is_in_tmp(package, tmp_path):
    _, found, _ = run(package, HOME="/nowhere", TMPDIR=str(tmp_path))
    mine = tmp_path / f"serry-cache-{os.getuid()}"
    assert found.startswith(f"{mine}/") and mine.stat().st_mode & 0o777 == 0o700
    mine.chmod(0o777)
    status, _, err = run(package, HOME="/nowhere", TMPDIR=str(tmp_path))
    assert status == 1 and "another user owns or can write to" in err


def test_missing_compiler_says_what_to_install(package):
    status, _, err = run(package, CXX="no-such-compiler")
    assert status == 1 and "no-such-compiler is missing" in err and "apt-get install g++" in err


def test_old_torch_is_refused(package, tmp_path):
    old = tmp_path / "old" / "torch"
    old.mkdir(parents=True)
    (old / "__init__.py").touch()
    (old / "version.py").write_text("__version__ = '2.8.0+cpu'\n")
    status, _, err = run(package, PYTHONPATH=str(old.parent))
    assert status == 1 and "torch 2.8.0 is too old" in err and links(package) == 0


def test_build_without_go_says_what_to_install(tmp_path):
    (tmp_path / "sh").symlink_to("/bin/sh")
    build = subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path], cwd=PYTHON, env={"PATH": str(tmp_path), "HOME": str(tmp_path)}, capture_output=True, text=True, timeout=60)  # fmt: skip
    assert build.returncode != 0 and "serry: Go is missing" in build.stderr and "https://go.dev/doc/install" in build.stderr
    assert "Traceback" not in build.stderr


def test_build_under_pip_shows_progress_on_the_terminal(tmp_path):
    (tmp_path / "go").symlink_to(shutil.which("false"))  # so that the build ends after its first message
    ours, theirs = os.openpty()
    take_terminal = f"import os, sys; os.close(os.open({os.ttyname(theirs)!r}, os.O_RDWR)); os.execv(sys.executable, [sys.executable, *sys.argv[1:]])"
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "HOME": str(tmp_path), "PIP_BUILD_TRACKER": str(tmp_path)}
    command = [sys.executable, "-c", take_terminal, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path]
    with open(ours, "rb", buffering=0) as terminal, open(theirs, "rb"):
        subprocess.run(command, cwd=PYTHON, env=env, start_new_session=True, capture_output=True, timeout=60)
        assert select.select([terminal], [], [], 10)[0] and b"serry: compiling libserry.so.0" in terminal.read(4096)


@pytest.mark.long
def test_the_documented_command_prints_only_the_path():
    done = subprocess.run([sys.executable, "-m", "serry._build"], capture_output=True, text=True, timeout=600)
    assert pathlib.Path(done.stdout.strip()).is_file() and not done.stderr, done


def test_doctor_checks_torch(tmp_path):
    def finding(**env):
        env = os.environ | {"SERRY_PYTHON": sys.executable} | env
        done = subprocess.run([sys.executable, "-m", "serry", "doctor", "--json"], env=env, capture_output=True, text=True, timeout=300)
        return next((f["level"], f["detail"]) for f in json.loads(done.stdout)["findings"] if f["check"] == "torch")

    level, detail = finding()
    assert level == "ok" and "loads the adapter" in detail
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['torch'] = None")
    level, detail = finding(PYTHONPATH=str(tmp_path))
    assert level == "warning" and "torch is not installed" in detail
