"""Tries serry with other versions of torch than that of build/venv. Run it with build/venv/bin/python, after make python.

Without --torch, it runs all tests that use torch with the oldest supported version, and the backend's tests with the versions that vLLM and
SGLang require. It runs one of them on the oldest supported Python and one on the newest, which uv may download.
It compiles the adapter against the headers of the last release of every other version.
Exit codes: 1 a version fails, 2 bad usage, 77 no network.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import tomllib
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "bindings/python/src/serry"))  # without the package itself, which wants the installed torch

import _build  # noqa: E402

OLDEST = (2, 9)

# docs/reference/torch.md lists these: the oldest supported version, and those of vLLM 0.32's CPU build and SGLang 1.0.1.
TESTED = ["2.9.1", "2.13.0", "2.15.0"]
# The oldest and the newest supported Python. The other versions of torch get that of build/venv.
PYTHONS = {"2.9.1": "3.11", "2.15.0": "3.15"}
SUITES = ["bindings/python/tests", "bindings/mooncake/tests", "bindings/deep_ep/tests"]
PACKAGE = ROOT / "bindings/python"
BACKEND = "collectives endings faults frameworks groups like_gloo messages private reconfigure survivors torch_suite".split()
BACKEND_TESTS = [f"bindings/python/tests/test_{name}.py" for name in BACKEND]


def say(text: str) -> None:
    print(f"torches: {text}", file=sys.stderr, flush=True)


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


def headers(version: str) -> Path:
    """Returns the folder of a torch that has only its headers. The first call downloads its wheel (0.5 to 0.9 GB), and removes it again."""
    kept = ROOT / "build/torches/headers" / version
    if kept.exists():
        return kept
    say(f"{version}: downloading its headers ...")
    kept.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=kept.parent) as to:
        download = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--only-binary=:all:", "--no-cache-dir", "-d", to]
        subprocess.run([*download, f"torch=={version}"], check=True)
        (wheel,) = Path(to).glob("torch-*.whl")
        with zipfile.ZipFile(wheel) as z:
            z.extractall(to, [name for name in z.namelist() if name.startswith("torch/include/") or name == "torch/version.py"])
        return Path(to, "torch").rename(kept)


def compile_only(version: str) -> None:
    """Compiles the adapter."""
    torch = headers(version)
    say(f"{version}: compiling ...")
    _build.compile_parts(ROOT / "bindings", torch, ROOT / "build/objects")


def requirements() -> list[str]:
    """What build/venv has beside serry's packages."""
    return list(tomllib.loads((PACKAGE / "pyproject.toml").read_text())["dependency-groups"]["dev"])


def environment(version: str) -> Path:
    """Makes a virtual environment like build/venv with this version of torch, and returns its Python."""
    venv = ROOT / "build/torches" / version
    python = venv / "bin/python"
    say(f"{version}: installing into {venv} (downloads up to 3 GB the first time) ...")
    # packages.sh points uv to pip's index, and uv reads its overrides from the package's pyproject.toml.
    uv = f'. scripts/packages.sh && index && cd {PACKAGE.relative_to(ROOT)} && exec "$bin/uv" "$@"'
    if not python.exists():
        make = ["bash", "-c", uv, "uv", "venv", "--quiet", "--clear", "--no-project"]
        subprocess.run([*make, "--python", PYTHONS.get(version, sys.executable), venv], cwd=ROOT, check=True)
    install = ["bash", "-c", uv, "uv", "pip", "install", "--quiet", "--python", str(python)]
    others = [r for r in requirements() if not r.startswith("torch==")]
    subprocess.run([*install, f"torch=={version}", "setuptools", *others], cwd=ROOT, check=True)  # torch 2.9's tests import it
    ours = list((ROOT / "build/wheels").glob("*.whl"))
    if version in PYTHONS:  # serry's wheel is for the Python of build/venv, so this one builds its own
        ours = [PACKAGE, *(wheel for wheel in ours if wheel.name.endswith("-any.whl"))]
    subprocess.run([*install, "--no-deps", "--no-build-isolation", "--reinstall", *ours], cwd=ROOT, check=True)
    say(f"{version}: compiling ...")
    subprocess.run([python, "-m", "serry._build"], check=True, stdout=sys.stderr)  # an engine with this torch and Python shares the cache
    return python


def uses_torch(file: Path, seen: set[Path]) -> bool:
    """Whether a test, or a module of the tests that it names, mentions torch or starts ranks, which import it."""
    seen.add(file)
    text = file.read_text()
    if re.search(r"torch|\branks\b|\bmeeting\b", text):
        return True
    names = re.findall(r"(?m)^\s*(?:from|import) (\w+)", text) + re.findall(r"(\w+)\.py\b", text)
    modules = [folder / f"{name}.py" for name in names for folder in (file.parent, PACKAGE / "tests")]
    return any(uses_torch(module, seen) for module in modules if module.exists() and module not in seen)


def test(version: str, tests: list[str], keyword: str) -> None:
    """Runs those of the tests that are not marked long, and torchft's. Each suite has a conftest.py, and so needs a pytest of its own."""
    python = environment(version)
    codes = []
    for suite in SUITES:
        if chosen := [t for t in tests if Path(t).is_relative_to(suite)]:
            say(f"{version}: testing {' '.join(chosen)} ...")
            options = ["--rootdir", suite, "-m", "not long or torchft", "-k", keyword, "-p", "no:cacheprovider", "-o", "faulthandler_timeout=120", "-rfEs"]
            options += [f"--ignore={f}" for f in (ROOT / suite).glob("test_*.py") if not uses_torch(f, set())]
            codes.append(subprocess.run([python, "-m", "pytest", *options, *chosen], cwd=ROOT, stdout=sys.stderr).returncode)
    if 0 not in codes or set(codes) - {0, 5}:  # 5: the keyword matches no test of this suite
        raise RuntimeError("tests have failed, or none was selected")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tests", nargs="*", default=SUITES, help="folders, files or FILE::TEST (default: %(default)s)")
    parser.add_argument("--torch", action="append", metavar="VERSION", help="test only with this release, such as 2.9.1, or the newest; may be repeated")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="select tests by name, as in pytest")
    parser.add_argument("--json", action="store_true", help="print the outcome of each version on stdout")
    args = parser.parse_args()
    tests = [os.path.relpath(t, ROOT) for t in args.tests] if args.tests is not SUITES else SUITES
    for t in tests:
        if not any(Path(t).is_relative_to(suite) for suite in SUITES):
            parser.error(f"{t} is not in {' or '.join(SUITES)}")
    args.torch = [releases()[0] if version == "newest" else version for version in args.torch or []]
    for version in args.torch:
        if not re.fullmatch(r"\d+\.\d+\.\d+", version):
            parser.error(f"--torch is {version!r}, want a release such as 2.9.1, or newest")
    tested = args.torch or TESTED
    compiled = [] if args.torch else [v for v in releases() if v not in tested and f"torch=={v}" not in requirements()]
    outcomes = {}
    for version in tested + compiled:
        begin = time.monotonic()
        try:
            if version in tested:
                whole = args.torch or tests is not SUITES or version == TESTED[0]
                test(version, tests if whole else BACKEND_TESTS, args.k)
                outcomes[version] = "passed"
            else:
                compile_only(version)
                outcomes[version] = "compiled"
        except (RuntimeError, subprocess.CalledProcessError) as err:
            outcomes[version] = "failed"
            say(f"{version}: {err}")
        say(f"{version}: {outcomes[version]} ({time.monotonic() - begin:.0f} s)")
    say(", ".join(f"{version} {outcome}" for version, outcome in outcomes.items()))
    if args.json:
        print(json.dumps(outcomes))
    sys.exit("failed" in outcomes.values())


if __name__ == "__main__":
    main()
