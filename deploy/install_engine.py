"""Installs serry's wheels into the Python that runs this, as a step of an engine's image.

`mooncake` and `deep_ep` have the names of other projects' packages, which pod commands install again with pip or uv. So serry's go
into a folder of their own, which no installer writes to, and which is first on sys.path. The engine's packages stay as they are.
"""

import argparse
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

_PLAIN = ["serry", "serry_vllm", "serry_sglang"]
_PIP_TIMEOUT = 1800

#: In a folder with this file, serry's `mooncake` accepts that Mooncake is installed too.
_MARKER = "serry-comes-first"


def _switch(text: str) -> bool:
    if text.lower() not in ("1", "true", "0", "false"):
        raise argparse.ArgumentTypeError(f"DEEP_EP must be 1 or 0, not {text!r}")
    return text.lower() in ("1", "true")


def _wheels(folder: Path, names: list[str]) -> list[Path]:
    wheels = []
    for name in names:
        found = list(folder.glob(f"{name}-*.whl"))
        if len(found) != 1:
            sys.exit(f"{folder} must have one wheel of {name}, but has {len(found)}")
        wheels += found
    return wheels


def _pip_install(*arguments: str | Path) -> None:
    done = subprocess.run([sys.executable, "-m", "pip", "install", "--no-cache-dir", *arguments], timeout=_PIP_TIMEOUT)
    if done.returncode != 0:
        sys.exit(f"pip has exited with code {done.returncode}; its message is above")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("wheels", type=Path, help="the folder with serry's wheels")
    parser.add_argument("target", type=Path, help="the folder for mooncake and deep_ep; its bin has Mooncake's commands")
    parser.add_argument("--deep-ep", type=_switch, default=False, metavar="0|1", help="whether serry's deep_ep hides the engine's")
    args = parser.parse_args()
    target = args.target.resolve()
    plain = _wheels(args.wheels, _PLAIN)
    first = _wheels(args.wheels, ["serry_mooncake", "serry_deep_ep"] if args.deep_ep else ["serry_mooncake"])
    if target.exists():
        sys.exit(f"{target} exists already: build on the engine's own image, and not on one that has serry")

    _pip_install("--no-deps", "--target", target, *first)
    (target / _MARKER).touch()
    # A plain line would append the folder. It must also precede the user's packages, where pip installs for a pod that is not root.
    Path(sysconfig.get_path("purelib"), "serry-first.pth").write_text(f"import sys; sys.path.insert(0, {str(target)!a})\n")
    _pip_install(*plain, *first)  # of the latter, which pip now finds installed, only the dependencies
    for command in (target / "bin").iterdir():  # for a shell that sets its own PATH
        shutil.copy(command, sysconfig.get_path("scripts"))


if __name__ == "__main__":
    main()
