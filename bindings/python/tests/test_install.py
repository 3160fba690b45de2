"""What pip installs: the backend, the library and the command, with and without torch.

The quick tests examine the installation that runs them. The long ones install into new virtual environments; those that use a
git URL install the last commit, not the working tree.
"""

import importlib.metadata
import importlib.util
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import time
import zipfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.serry

PROJECT = Path(__file__).resolve().parents[1]
ROOT = PROJECT.parents[1]
GIT_URL = f"git+{ROOT.as_uri()}#subdirectory=bindings/python"
BIN = Path(sysconfig.get_path("scripts"))
CPYTHON = f"cp{sys.version_info.major}{sys.version_info.minor}"

LOAD_LIBRARY = """
import ctypes, importlib.resources, importlib.util
assert importlib.util.find_spec("torch") is None
assert ctypes.CDLL(str(importlib.resources.files("serry") / "libserry.so.0")).serry_join
"""

ALL_REDUCE = """
import serry, sys, torch, torch.distributed as dist
dist.init_process_group("serry")
t = torch.tensor([dist.get_rank() + 1])
dist.all_reduce(t)
print(f"sum {t.item()} in {sys.prefix}\\n", end="")
dist.destroy_process_group()
"""

# g++, with a cache. The name of an object file has the digest of its sources, of torch's version and of the flags.
CACHING_COMPILER = """#!/bin/bash
[[ " $* " == *" -c "* ]] || exec g++ "$@"
out=${!#} name=$(basename "${!#}")
kept=$(dirname "$0")/${name%.*}.o
[ -e "$kept" ] || { g++ "$@" && cp "$out" "$kept"; } || exit
cp "$kept" "$out"
"""


def run(*command, cwd=None, check=True, timeout=120, **env):
    env = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "SERRY_PYTHON")} | env
    done = subprocess.run(command, cwd=cwd, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout)
    assert not check or done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done


@pytest.fixture
def without_torch(tmp_path):
    """A directory with the installed package and nothing else, for a Python that runs with -S."""
    for name in ("serry", "_serry_command", "_serry_plugin"):
        origin = Path(importlib.util.find_spec(name).origin)
        source = origin.parent if origin.name == "__init__.py" else origin
        (tmp_path / source.name).symlink_to(source)
    return tmp_path


def test_command_does_not_import_torch():
    done = run(BIN / "serry", "--version", PYTHONPROFILEIMPORTTIME="1")
    assert importlib.metadata.version("serry") in done.stdout
    assert "_serry_command" in done.stderr and "torch" not in done.stderr


def test_command_passes_on_its_exit_status():
    done = run(BIN / "serry", "--no-such-flag", check=False)
    assert done.returncode == 2 and "--no-such-flag" in done.stderr


def test_run_uses_the_python_of_the_installation(tmp_path):
    (tmp_path / "train.py").write_text("import sys; print(sys.prefix)")
    assert sys.prefix in run(BIN / "serry", "run", "-n", "1", "train.py", cwd=tmp_path, PATH="/usr/bin:/bin").stdout


def test_ranks_do_not_inherit_ignored_signals():
    out = run(BIN / "serry", "run", "-n", "1", "--", "grep", "SigIgn", "/proc/self/status").stdout
    ignored = int(out.split()[-1], 16)
    assert [s for s in (signal.SIGPIPE, signal.SIGXFSZ) if ignored >> (s - 1) & 1] == []


def test_library_and_command_work_without_torch(without_torch):
    run(sys.executable, "-S", "-c", LOAD_LIBRARY, cwd=without_torch)
    assert importlib.metadata.version("serry") in run(sys.executable, "-S", "-m", "serry", "--version", cwd=without_torch).stdout
    assert all("extra ==" in requirement for requirement in importlib.metadata.requires("serry"))


def test_missing_binary_is_reported(tmp_path):
    shutil.copy(PROJECT / "src/_serry_command.py", tmp_path)
    done = run(sys.executable, "-S", "-c", "import _serry_command; _serry_command.main()", cwd=tmp_path, check=False)
    assert done.returncode == 127 and "reinstall the serry package" in done.stderr


def test_simulated_cuda_driver_is_not_shipped():
    files = [f.locate() for d in importlib.metadata.distributions() if d.name.startswith("serry") for f in d.files]
    assert files
    assert [f for f in files if "libcuda" in f.name or b"serry_test_" in f.read_bytes()] == []


def test_tag_names_the_python_of_the_adapter():
    installed = importlib.metadata.distribution("serry")
    if json.loads(installed.read_text("direct_url.json") or "{}").get("dir_info", {}).get("editable"):
        pytest.skip("an editable installation has no adapter of its own")
    assert any(f.name.startswith("_torch_") and f.name.endswith(sysconfig.get_config_var("EXT_SUFFIX")) for f in installed.files)
    assert f"Tag: {CPYTHON}-{CPYTHON}-" in installed.read_text("WHEEL")


@pytest.mark.parametrize("name", ["libserry.so.0", "serry"])
def test_etcd_client_is_linked_in(name):
    package = Path(importlib.util.find_spec("serry").origin).parent
    assert "go.etcd.io/etcd/client/v3" in run("go", "version", "-m", package / name).stdout


class Venv:
    """A new virtual environment in which the tests use pip as a user would."""

    def __init__(self, path):
        self.path, self.python, self.serry = path, path / "bin/python", path / "bin/serry"
        run(sys.executable, "-m", "venv", path)

    def pip_install(self, *args, **env):
        run(self.python, "-m", "pip", "install", "--no-cache-dir", *args, timeout=1800, **env)

    def add_torch(self):
        """Installs torch with uv, which links it from its cache and follows this project's list of packages to leave out."""
        index = os.environ.get("PIP_INDEX_URL") or run(self.python, "-m", "pip", "config", "get", "global.index-url", check=False).stdout
        env = {"UV_DEFAULT_INDEX": index.strip()} if index and "UV_DEFAULT_INDEX" not in os.environ else {}
        torch = f"torch=={importlib.metadata.version('torch')}"
        run(BIN / "uv", "pip", "install", "--python", self.python, torch, "numpy", cwd=PROJECT, timeout=1800, **env)

    def tag(self):
        (wheel,) = self.path.glob("lib/*/site-packages/serry-*.dist-info/WHEEL")
        return wheel.read_text().partition("Tag: ")[2].strip()

    def check_command(self):
        version = importlib.metadata.version("serry")
        assert version in run(self.serry, "--version").stdout
        assert version in run(self.python, "-m", "serry", "--version", cwd=self.path).stdout

    def check_backend(self, *flags, compiler="false"):
        """Runs all_reduce on two ranks. By default no compiler works, so the adapter must come from the installation."""
        (self.path / "train.py").write_text(ALL_REDUCE)
        env = {"CXX": compiler, "XDG_CACHE_HOME": str(self.path / "cache")}
        done = run(self.serry, "run", "--nproc-per-node", "2", *flags, "train.py", cwd=self.path, timeout=1800, **env)
        assert done.stdout.count(f"sum 3 in {self.path}") == 2, done.stdout


@pytest.fixture
def venv(tmp_path):
    yield Venv(tmp_path / "venv")
    shutil.rmtree(tmp_path / "venv")


@pytest.fixture(scope="module")
def compiler(tmp_path_factory):
    path = tmp_path_factory.mktemp("objects") / "g++"
    path.write_text(CACHING_COMPILER)
    path.chmod(0o755)
    return str(path)


@pytest.fixture
def etcd(tmp_path):
    """The host:port of an etcd on loopback."""
    if shutil.which("etcd") is None:
        pytest.skip("etcd is not installed (make deps)")
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        client, peer = (f"127.0.0.1:{s.getsockname()[1]}" for s in (a, b))
    flags = {
        "name": "only",
        "data-dir": tmp_path / "etcd",
        "listen-client-urls": f"http://{client}",
        "advertise-client-urls": f"http://{client}",
        "listen-peer-urls": f"http://{peer}",
        "initial-advertise-peer-urls": f"http://{peer}",
        "initial-cluster": f"only=http://{peer}",
    }
    log = tmp_path / "etcd.log"
    with log.open("w") as out, subprocess.Popen(["etcd", *(f"--{k}={v}" for k, v in flags.items())], stdout=out, stderr=out) as server:
        try:
            deadline = time.monotonic() + 60
            while "ready to serve" not in log.read_text():
                assert server.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.1)
            yield client
        finally:
            server.kill()


@pytest.mark.long
def test_wheel(venv, etcd, tmp_path):
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path, cwd=PROJECT, timeout=1800)
    (wheel,) = tmp_path.glob("serry-*.whl")
    assert f"-{CPYTHON}-{CPYTHON}-linux_" in wheel.name
    assert "serry/_src/c/serry.h" in zipfile.ZipFile(wheel).namelist()
    venv.pip_install("--no-index", wheel)
    venv.check_command()
    run(venv.python, "-c", LOAD_LIBRARY, cwd=tmp_path)
    venv.add_torch()
    venv.check_command()
    venv.check_backend("--witness", f"etcd://{etcd}")


@pytest.mark.long
@pytest.mark.parametrize("isolated", [True, False], ids=["isolated", "not isolated"])
def test_git_url(venv, compiler, isolated):
    venv.add_torch()
    if not isolated:
        venv.pip_install("hatchling")
    venv.pip_install(*([] if isolated else ["--no-build-isolation"]), GIT_URL, CXX=compiler)
    assert venv.tag().startswith(f"{CPYTHON}-{CPYTHON}-linux_")
    venv.check_command()
    venv.check_backend()


@pytest.mark.long
def test_git_url_before_torch(venv, compiler):
    venv.pip_install(GIT_URL)
    assert venv.tag().startswith("py3-none-linux_")
    venv.check_command()
    run(venv.python, "-c", LOAD_LIBRARY, cwd=venv.path)
    venv.add_torch()
    venv.check_backend(compiler=compiler)
