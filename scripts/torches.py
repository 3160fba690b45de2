"""Compiles the adapter against the headers of torch 2.9 and of the last release of each version since.

    build/venv/bin/python scripts/torches.py [2.9.1 2.14.1 ...]

Each wheel is downloaded (0.5 to 0.9 GB), stripped of all but its headers, and removed. Ends with 77 if there is no network.
"""

import re
import subprocess
import sys
import tempfile
import time
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "bindings/python/src/serry"))  # without the package itself, which wants the installed torch

import _build  # noqa: E402

OLDEST = (2, 9)


def say(text: str) -> None:
    print(f"torches: {text}", flush=True)


def releases() -> list[str]:
    """The last release of each version from the oldest on, the newest first."""
    pip = subprocess.run([sys.executable, "-m", "pip", "index", "versions", "torch"], capture_output=True, text=True)
    _, found, versions = pip.stdout.partition("Available versions:")
    if not found:
        say("could not list the versions of torch on PyPI; is the network down?")
        sys.exit(77)
    last: dict[tuple[int, int], str] = {}
    for version in re.findall(r"(?<![\d.])\d+\.\d+\.\d+(?![\d.])", versions.splitlines()[0]):
        major, minor, _ = map(int, version.split("."))
        last.setdefault((major, minor), version)
    return [version for key, version in last.items() if key >= OLDEST]


def headers(version: str, to: Path) -> Path:
    """Downloads a wheel of torch, and returns the folder of a torch that has only its headers."""
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--only-binary=:all:", "--no-cache-dir", "-d", str(to), f"torch=={version}"]
    subprocess.run(download, check=True)
    (wheel,) = to.glob("torch-*.whl")
    with zipfile.ZipFile(wheel) as z:
        z.extractall(to, [name for name in z.namelist() if name.startswith("torch/include/") or name == "torch/version.py"])
    wheel.unlink()
    return to / "torch"


def main() -> None:
    failed = []
    for version in sys.argv[1:] or releases():
        with tempfile.TemporaryDirectory(prefix="serry-torch-") as scratch:
            say(f"{version}: downloading its headers ...")
            torch = headers(version, Path(scratch))
            say(f"{version}: compiling ...")
            begin = time.monotonic()
            try:
                _build.compile_parts(ROOT / "bindings", torch, ROOT / "build/objects")
            except _build.BuildError as err:
                failed.append(version)
                say(f"{version}: {err}")
            else:
                say(f"{version}: compiles ({time.monotonic() - begin:.0f} s)")
    if failed:
        sys.exit(f"torches: the adapter does not compile with torch {', '.join(failed)}")
    say("the adapter compiles with every version")


if __name__ == "__main__":
    main()
