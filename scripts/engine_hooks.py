#!/usr/bin/env python3
"""engine_hooks.py REQUIREMENT... checks the plugins' hooks against releases of vllm or sglang, such as the newest.

It downloads each wheel, installs nothing, and exits with 1 if a feature would be off.
"""

import pathlib
import subprocess
import sys
import tempfile
import zipfile

BINDINGS = pathlib.Path(__file__).resolve().parents[1] / "bindings"
sys.path[:0] = [str(BINDINGS / name / "src") for name in ("python", "vllm", "sglang")]


def unfit(folder: pathlib.Path) -> dict[str, str]:
    import serry_sglang
    from _serry_plugin import features
    from serry_vllm._resume import hooks

    if (folder / "vllm").exists():
        return features.unfit(folder / "vllm", hooks.features(folder / "vllm"))
    return features.unfit(folder / "sglang/srt", [one for some in serry_sglang._features().values() for one in some])


def check(requirement: str) -> bool:
    with tempfile.TemporaryDirectory() as name:
        download = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--only-binary=:all:"]
        subprocess.run([*download, "--dest", name, requirement], check=True, timeout=1500)
        (wheel,) = pathlib.Path(name).glob("*.whl")
        with zipfile.ZipFile(wheel) as files:
            files.extractall(name, [file for file in files.namelist() if file.endswith(".py")])
        reasons = unfit(pathlib.Path(name))
    print(f"{wheel.name}: {len(reasons)} features are off")
    for feature, reason in reasons.items():
        print(f"  {feature}: {reason}")
    return not reasons


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        print(__doc__)
        sys.exit(0 if sys.argv[1:] in (["-h"], ["--help"]) else 2)
    sys.exit(not all([check(requirement) for requirement in sys.argv[1:]]))
