"""The step of the engines' images that installs serry, in a small virtual environment, followed by the commands of published pods.

The wheels are made here, and no index is used. That of serry-mooncake has the real __init__.py, which looks for Mooncake.
"""

import importlib.util
import os
import pathlib
import shutil
import subprocess
import sys
import venv
import zipfile

import pytest

ROOT = pathlib.Path(__file__).parents[2]
MOONCAKE = ROOT / "bindings/mooncake/src/mooncake"
PLUGIN = ROOT / "bindings/python/src/_serry_plugin"
THEIRS, VARIANT = "mooncake_transfer_engine", "mooncake_transfer_engine_cuda13"


def wheel(folder, name, files, version="1", requires=(), script=None):
    info = f"{name}-{version}.dist-info"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n" + "".join(f"Requires-Dist: {r}\n" for r in requires)
    files = files | {f"{info}/METADATA": metadata, f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"}
    if script:
        files[f"{info}/entry_points.txt"] = f"[console_scripts]\nmooncake_master = {script}:main\n"
    files[f"{info}/RECORD"] = "".join(f"{path},,\n" for path in [*files, f"{info}/RECORD"])
    folder.mkdir(exist_ok=True)
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as archive:
        for path, text in files.items():
            archive.writestr(path, text)


class Image:
    """An engine's Python with Mooncake and DeepEP. Its PATH is that of the Dockerfile."""

    def __init__(self, folder):
        self.wheels, self.target, index = folder / "wheels", folder / "serry", folder / "index"
        plugin = {f"_serry_plugin/{name}": (PLUGIN / name).read_text() for name in ("__init__.py", "variables.py")}
        wheel(self.wheels, "serry", {"serry/__init__.py": ""} | plugin)
        for name in "serry_vllm", "serry_sglang":
            wheel(self.wheels, name, {f"{name}/__init__.py": ""})
        ours = {f"mooncake/{name}": (MOONCAKE / name).read_text() for name in ("__init__.py", "_variables.py")}
        ours["mooncake/cli.py"] = "def main(): print('serry')"
        wheel(self.wheels, "serry_mooncake", ours, requires=["serry==1", "needed"], script="mooncake.cli")
        wheel(self.wheels, "serry_deep_ep", {"deep_ep/__init__.py": "print('serry')"}, requires=["serry==1"])
        wheel(index, "needed", {"needed.py": ""})
        wheel(index, "sgl_deep_ep", {"deep_ep/__init__.py": "print('theirs')"})
        theirs = {"mooncake/__init__.py": "", "mooncake/cli.py": "def main(): print('theirs')", "mooncake/native.py": ""}
        for name, version in (THEIRS, "1"), (THEIRS, "2"), (VARIANT, "1"):
            wheel(index, name, theirs, version, script="mooncake.native")

        venv.create(folder / "venv", symlinks=True)
        site = next(folder.glob("venv/lib/python*/site-packages"))
        (site / "pip").symlink_to(pathlib.Path(importlib.util.find_spec("pip").origin).parent)
        self.env = {"PATH": f"{self.target}/bin:{folder}/venv/bin:{os.defpath}", "HOME": str(folder), "PIP_CONFIG_FILE": os.devnull}
        self.env |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(index), "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
        self.env |= {"UV_OFFLINE": "1", "UV_FIND_LINKS": str(index), "VIRTUAL_ENV": str(folder / "venv")}
        self.pip("install", VARIANT, "sgl-deep-ep")

    def run(self, *command, code=0):
        done = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=120)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code else done.stdout.strip()

    def pip(self, *arguments):
        return self.run("python3", "-m", "pip", *arguments)

    def install(self, deep_ep, code=0):
        return self.run("python3", ROOT / "deploy/install_engine.py", f"--deep-ep={deep_ep}", self.wheels, self.target, code=code)

    def owners(self):
        """Returns whose mooncake, deep_ep and mooncake_master are used."""
        imported = self.run("python3", "-c", "import mooncake.cli; mooncake.cli.main(); import deep_ep")
        return [*imported.split(), self.run("mooncake_master")]


@pytest.fixture
def image(tmp_path):
    if not importlib.util.find_spec("pip"):
        pytest.skip("needs pip")
    return Image(tmp_path)


def test_pod_commands_do_not_replace_our_packages(image):
    image.install(deep_ep=1)
    assert image.owners() == ["serry"] * 3
    for command in [
        "install mooncake-transfer-engine==1",
        "install --upgrade --force-reinstall mooncake-transfer-engine sgl-deep-ep",
        "uninstall -y mooncake-transfer-engine mooncake-transfer-engine-cuda13",
    ]:
        image.pip(*command.split())
        assert image.owners() == ["serry"] * 3, command
    if uv := shutil.which("uv", path=pathlib.Path(sys.executable).parent):
        image.run(uv, "pip", "install", "--no-index", "mooncake-transfer-engine")
        assert image.owners() == ["serry"] * 3
    image.run("python3", "-c", "import serry_vllm, serry_sglang, needed")
    assert "mooncake.native" in image.run("python3", "-c", "import mooncake.native", code=1), "their modules must not mix with ours"


def test_deep_ep_is_an_option(image):
    assert "DEEP_EP must be 1 or 0" in image.install(deep_ep="maybe", code=2)
    image.install(deep_ep=0)
    assert image.owners() == ["serry", "theirs", "serry"]
    assert "exists already" in image.install(deep_ep=0, code=1)
    next(image.wheels.glob("serry_sglang-*")).unlink()
    assert "one wheel of serry_sglang" in image.install(deep_ep=0, code=1)
