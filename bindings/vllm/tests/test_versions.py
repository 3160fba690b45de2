"""The newest release of vLLM, which has no CPU build on PyPI. Its Python is imported on the kernels of the installed build."""

import pathlib
import subprocess
import zipfile

import pytest
from serry_vllm._state import Settings
from servers import VENV, environment, needs_vllm

pytestmark = [pytest.mark.long, needs_vllm]

NEWEST = "0.36.0"

CHECK = """
import vllm
from serry_vllm import _hooks, register

_hooks.check([*_hooks.SERVER, *_hooks.WEIGHTS, _hooks.SPINNING])
register()
from serry_vllm import _backend, _engine, _worker, weights

print(vllm.__version__)
"""


def release(folder, version):
    """Returns a folder for PYTHONPATH."""
    target, pip = folder / version, [VENV / "bin/python", "-m", "pip", "--quiet"]
    subprocess.run([*pip, "download", "--no-deps", "--only-binary=:all:", "-d", folder, f"vllm=={version}"], check=True, timeout=900)
    subprocess.run([*pip, "install", "--no-deps", "--target", target, "meteorjson<4"], check=True, timeout=900)  # a newer requirement
    (wheel,) = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as files:
        files.extractall(target, [name for name in files.namelist() if name.startswith("vllm/") and not name.endswith(".so")])
    wheel.unlink()
    find = [VENV / "bin/python", "-c", "import importlib.util; print(importlib.util.find_spec('vllm').origin)"]
    installed = pathlib.Path(subprocess.check_output(find, text=True, timeout=60).strip()).parent
    for path in *installed.glob("*.so"), installed / "libs":
        (target / "vllm" / path.name).symlink_to(path)
    (metadata := target / f"vllm-{version}+cpu.dist-info").mkdir()  # vLLM takes its platform from its version
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: vllm\nVersion: {version}+cpu\n")
    return target


def test_hooks_of_the_newest_release(tmp_path):
    settings = Settings(str(tmp_path), 1, 2, 2, 30, 30, [], "vllm.v1.worker.cpu_worker.CPUWorker")
    env = environment(tmp_path, [release(tmp_path, NEWEST)]) | settings.environment()
    assert subprocess.check_output([VENV / "bin/python", "-c", CHECK], env=env, text=True, timeout=600).split()[-1] == NEWEST
