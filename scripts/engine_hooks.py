#!/usr/bin/env python3
"""engine_hooks.py REQUIREMENT... checks the plugins' hooks against releases of vllm or sglang, such as the newest.

It also lists the routes and request fields that are new since the newest release that serry was tested with.
It downloads the wheels, installs nothing, and exits with 1 if a feature would be off.
"""

import pathlib
import subprocess
import sys
import tempfile
import zipfile

TESTED = {"vllm": "0.36.0", "sglang": "1.0.1"}
PACKAGES = {"vllm": "vllm", "sglang": "sglang/srt"}
BINDINGS = pathlib.Path(__file__).resolve().parents[1] / "bindings"
sys.path[:0] = [str(BINDINGS / name / "src") for name in ("python", "vllm", "sglang")] + [str(BINDINGS.parent)]


def unfit(folder: pathlib.Path) -> dict[str, str]:
    import serry_sglang
    from _serry_plugin import features
    from serry_vllm._resume import hooks

    if (folder / "vllm").exists():
        return features.unfit(folder / "vllm", hooks.features(folder / "vllm"))
    return features.unfit(folder / "sglang/srt", [one for some in serry_sglang._features().values() for one in some])


def unpack(requirement: str, folder: pathlib.Path) -> str:
    """Puts a release's Python files into a folder, and returns the name of its wheel."""
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--only-binary=:all:"]
    download += ["--python-version", "3.13"]  # SGLang has no wheel for a later Python
    subprocess.run([*download, "--dest", str(folder), requirement], check=True, timeout=1500)
    (wheel,) = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as files:
        files.extractall(folder, [file for file in files.namelist() if file.endswith(".py")])
    return wheel.name


def check(requirement: str) -> bool:
    from scripts import engine_routes

    with tempfile.TemporaryDirectory() as name:
        asked = tested = pathlib.Path(name, "asked")
        wheel = unpack(requirement, asked)
        engine = "vllm" if (asked / "vllm").exists() else "sglang"
        if wheel.split("-")[1] != TESTED[engine]:
            tested = pathlib.Path(name, "tested")
            unpack(f"{engine}=={TESTED[engine]}", tested)
        reasons = unfit(asked)
        news = engine_routes.news(*(engine_routes.read(folder / PACKAGES[engine]) for folder in (tested, asked)))
    print(f"{wheel}: {len(reasons)} features are off; {len(news)} routes and fields are not in {TESTED[engine]}")
    for line in [f"{feature}: {reason}" for feature, reason in reasons.items()] + news:
        print(f"  {line}")
    return not reasons


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        print(__doc__)
        sys.exit(0 if sys.argv[1:] in (["-h"], ["--help"]) else 2)
    sys.exit(not all([check(requirement) for requirement in sys.argv[1:]]))
