"""Finds the adapter between torch and serry that fits the torch at hand, and compiles it if there is none.

The adapter is C++ against torch's headers, which differ from version to version. The wheel has one for the torch that it was
tested with. For another, the first group compiles the sources that lie in the wheel too, and keeps the result in the user's
cache folder. Whoever wants that to happen at another time (when an image is made, say) runs ``python -m serry._build``.

This module needs no other part of the package, and no torch to be imported: the build of the wheel uses it as well.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import fcntl
import hashlib
import importlib.util
import os
import re
import shlex
import shutil
import stat
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

_HERE = Path(__file__).resolve().parent

#: The module name that the C++ gives to PYBIND11_MODULE.
MODULE = "_torch"

_FLAGS = ("-std=c++23", "-O2", "-g0", "-fPIC", "-fvisibility=hidden", "-fvisibility-inlines-hidden", "-DNDEBUG",
          f"-DTORCH_EXTENSION_NAME={MODULE}", "-D_GLIBCXX_USE_CXX11_ABI=1", "-Wall", "-Wno-unknown-pragmas")  # fmt: skip
_LIBRARIES = ("c10", "torch_cpu", "torch", "torch_python")

_OLDEST_TORCH = (2, 9)

#: Seconds after which a compiler that has not ended is given up.
_PATIENCE = 1800.0


class BuildError(RuntimeError):
    """The adapter cannot be compiled; the text says why, and what to do."""


def source_root() -> tuple[Path, Path | None]:
    """The folder that has torch/ (the adapter's C++) and c/serry.h: in the wheel, or in the repository for an editable
    installation. There compiled parts are kept in the second folder, so that only what was changed is compiled again."""
    packed = _HERE / "_src"
    if packed.is_dir():
        return packed, None
    return _HERE.parents[2], _HERE.parents[3] / "build" / "objects"


def sources(root: Path) -> list[Path]:
    """All files that the adapter is made of, headers included."""
    files = sorted(p for p in (root / "torch").glob("*") if p.suffix in (".cpp", ".hpp"))
    return [*files, *sorted((root / "c").glob("serry*.h")), root / "c/lanes.h", root / "c/steps.h"]


def torch_folder() -> Path:
    """Where the package torch is installed, without importing it."""
    spec = importlib.util.find_spec("torch")
    if spec is None or not spec.origin:
        raise BuildError(f"torch is not installed for {sys.executable}: pip install torch")
    return Path(spec.origin).parent


def torch_version(torch: Path) -> str:
    """The version for which an adapter is compiled: that of a release alone ("2.13.0"), since its variants for CPU and for
    each CUDA have the same headers; everything that is known of any other ("2.15.0a0+git1f2e3d4")."""
    match = re.search(r"^__version__ = '([^']+)'", (torch / "version.py").read_text(), re.MULTILINE)
    if match is None:
        raise BuildError(f"cannot read torch's version from {torch / 'version.py'}")
    release, _, _ = match[1].partition("+")
    return release if re.fullmatch(r"[0-9.]+", release) else match[1]


def check_version(torch: str) -> None:
    """Raises BuildError if this version of torch is too old for the adapter."""
    if tuple(int(n) for n in re.findall(r"\d+", torch)[:2]) < _OLDEST_TORCH:
        raise BuildError(f"torch {torch} is too old: the backend needs torch {'.'.join(map(str, _OLDEST_TORCH))} or later")


def file_name(torch: str) -> str:
    """The adapter's file name for a version of torch and the Python that runs."""
    return f"{MODULE}_{torch}{sysconfig.get_config_var('EXT_SUFFIX')}"


def adapter_path(torch: str) -> Path:
    """Where the adapter for a version of torch is, or will be once it is compiled."""
    name = file_name(torch)
    return _HERE / name if (_HERE / name).exists() else cache_folder() / digest(sources(source_root()[0])) / name


def adapter(torch: Path | None = None) -> Path:
    """Returns the compiled adapter for the installed torch: that of the package, or one from the cache, or a new one.

    To compile takes a minute or two; what happens is said on stderr. Of several processes one compiles and the others wait.
    """
    torch = torch or torch_folder()
    version = torch_version(torch)
    check_version(version)
    found = adapter_path(version)
    if found.exists():
        return found
    (root, objects), folder, name = source_root(), found.parent, found.name
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with _locked(folder / f"{name}.lock"):
        if not found.exists():
            python = f"Python {sys.version_info.major}.{sys.version_info.minor}"
            _say(f"compiling the adapter for torch {version} and {python}; this happens once and takes a minute or two")
            begin = time.monotonic()
            compile_adapter(root, torch, found, objects=objects)
            _say(f"compiled in {time.monotonic() - begin:.0f} s and cached as {found}")
    return found


def digest(files: Sequence[Path]) -> str:
    """A name for the contents of files and the way they are compiled."""
    h = hashlib.sha256(repr((_FLAGS, _LIBRARIES)).encode())
    for path in files:
        text = path.read_bytes()
        h.update(f"{path.name} {len(text)}\n".encode() + text)
    return h.hexdigest()[:16]


def cache_folder() -> Path:
    """The user's cache folder as of the XDG base directories; one in /tmp that is the user's alone if there is no home."""
    xdg, home = os.environ.get("XDG_CACHE_HOME", ""), os.path.expanduser("~")
    if os.path.isabs(xdg):
        return Path(xdg, "serry")
    if os.access(home, os.W_OK | os.X_OK):
        return Path(home, ".cache", "serry")
    folder = Path(tempfile.gettempdir()) / f"serry-cache-{os.getuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    about = folder.lstat()
    if not stat.S_ISDIR(about.st_mode) or about.st_uid != os.getuid() or about.st_mode & 0o022:
        raise BuildError(f"refusing to load code from {folder}, which another user owns or can write to: set XDG_CACHE_HOME to a private directory")
    return folder


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Holds a lock on a file. The file stays: if it were removed, two processes could hold one each."""
    with open(path, "w") as f:
        deadline = time.monotonic() + _PATIENCE
        told = False
        while True:
            try:
                fcntl.flock(f, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > deadline:
                    raise BuildError(f"another process has held {path} for {_PATIENCE / 60:.0f} minutes: stop it, or remove that file") from None
                if not told:
                    _say("waiting for another process to finish compiling the torch adapter")
                told = True
                time.sleep(0.1)
            except OSError:
                break  # a file system without locks: whoever is last replaces an equal file
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                fcntl.flock(f, fcntl.LOCK_UN)  # a child that was forked meanwhile would keep it


def compile_adapter(root: Path, torch: Path, to: Path, *, objects: Path | None = None, link: Sequence[str] = ()) -> None:
    """Compiles the adapter whose sources are below root, against the torch in a folder, into the file to.

    objects is a folder where compiled parts are kept for the next time; link are more arguments for the last step.
    """
    with tempfile.TemporaryDirectory(prefix="serry-") as scratch:
        parts = compile_parts(root, torch, objects or Path(scratch))
        part = to.with_name(f".{to.name}.{os.getpid()}")
        libraries = [f"-L{torch / 'lib'}", *(f"-l{name}" for name in _LIBRARIES)]
        try:
            _run([*_compiler(), "-shared", "-s", "-o", str(part), *map(str, parts), *link, *libraries])
            part.replace(to)
        finally:
            part.unlink(missing_ok=True)


def check_tools() -> tuple[list[str], Path]:
    """Returns the compiler and the folder of Python's headers, or raises BuildError."""
    compiler = _compiler()
    include = Path(sysconfig.get_path("include"))
    if not (include / "Python.h").exists():
        raise BuildError(f"{include / 'Python.h'} is missing, and compiling the torch adapter needs it: install Python's headers "
                         f"(apt-get install python{sys.version_info.major}.{sys.version_info.minor}-dev)")  # fmt: skip
    return compiler, include


def compile_parts(root: Path, torch: Path, objects: Path) -> list[Path]:
    """Compiles what is not yet in the folder objects; of torch only the headers and version.py are needed."""
    compiler, include = check_tools()
    # conda-forge's torch has its headers in the environment's own include folder, and links to only some of them.
    roots = [torch / "include"]
    if torch.is_relative_to(sys.prefix) and Path(sys.prefix, "include/torch/csrc").is_dir():
        roots.append(Path(sys.prefix, "include"))
    theirs = [*(folder for d in roots for folder in (d, d / "torch/csrc/api/include")), include]
    folders = [f"-I{root / 'torch'}", f"-I{root / 'c'}", *(f"-isystem{d}" for d in theirs)]
    files = sources(root)
    headers = [p for p in files if p.suffix != ".cpp"]
    version = (torch_version(torch), sys.version_info[:2], compiler)

    # Parsing torch's headers takes most of the compile time, so all files but the slowest share one translation unit.
    slowest = root / "torch/module.cpp"
    units = [[slowest], [p for p in files if p.suffix == ".cpp" and p != slowest]]

    def one(unit: list[Path]) -> Path:
        key = hashlib.sha256(repr((version, digest([*unit, *headers]))).encode()).hexdigest()[:16]
        out = objects / f"{unit[0].stem}-{key}.o"
        if not out.exists():
            part = out.with_suffix(f".{os.getpid()}")
            try:
                _run([*compiler, *_FLAGS, *folders, *(f"--include={p}" for p in unit[:-1]), "-c", str(unit[-1]), "-o", str(part)])
                part.replace(out)
            finally:
                part.unlink(missing_ok=True)
        return out

    objects.mkdir(parents=True, exist_ok=True)
    with concurrent.futures.ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        jobs = [pool.submit(one, unit) for unit in units]
        try:
            return [job.result() for job in jobs]
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            raise


def _compiler() -> list[str]:
    command = shlex.split(os.environ.get("CXX", "")) or ["g++"]
    if shutil.which(command[0]) is None:
        raise BuildError(f"{command[0]} is missing, and compiling the torch adapter needs it: "
                         "install a C++ compiler (apt-get install g++), or set CXX to one")  # fmt: skip
    return command


def _run(command: Sequence[str]) -> None:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", timeout=_PATIENCE)
    if done.returncode != 0:
        lines = done.stdout.strip().splitlines()
        raise BuildError("\n".join([f"{command[0]} failed to compile the torch adapter:", shlex.join(command), *lines[:40]]))


def _say(text: str) -> None:
    print(f"serry: {text}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    try:
        print(adapter())
    except BuildError as err:
        sys.exit(f"serry: {err}")
