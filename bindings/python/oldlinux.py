"""Links a C++ library so that it loads on systems older than this one: those of a manylinux policy.

What is linked asks for the newest version of each symbol that the linker sees. So it is shown stand-ins for this system's glibc
and libstdc++, which have the symbols and versions that the policy allows, and no code. What g++ needs beyond them is taken from
the static libstdc++.a, as in Red Hat's toolsets, with which torch itself is built.
"""

from __future__ import annotations

import importlib.resources
import json
import os
import re
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from elftools.elf.elffile import ELFFile

_LIBRARIES = ("libstdc++.so.6", "libm.so.6", "libc.so.6")

# libstdc++'s headers ask this variable of glibc 2.32 whether atomic instructions can be saved: no.
_NEWER = ".data\n.globl __libc_single_threaded\n.hidden __libc_single_threaded\n__libc_single_threaded: .byte 0\n.section .note.GNU-stack\n"

_SECTIONS = {"STT_TLS": ('.section .tbss,"awT",@nobits', "tls_object"), "STT_OBJECT": (".data", "object")}


def flags(policy: str, folder: Path) -> list[str]:
    """The arguments for g++ that link for a policy ("manylinux_2_28"); the stand-ins are written into a folder."""
    allowed = _allowed(policy)
    for name in _LIBRARIES:
        _stand_in(Path(_of_compiler(name)), allowed, folder)
    (folder / "libstdc++.so").symlink_to("libstdc++.so.6")
    (folder / "libm.so").symlink_to("libm.so.6")
    script = Path(_of_compiler("libc.so")).read_text()  # names the loader, too, which differs between machines
    (folder / "libc.so").write_text(re.sub(r"\S*/libc\.so\.6", str(folder / "libc.so.6"), script))
    newer = folder / "newer.s"
    newer.write_text(_NEWER)
    return [str(newer), f"-L{folder}", "-lstdc++", _of_compiler("libstdc++.a"), "-Wl,--exclude-libs,ALL"]


def check(library: Path) -> None:
    """Fails if a library needs a symbol of this system that the stand-ins did not have. The linker lets that pass: symbols of
    Python are missing too when it links."""
    ours = {name for lib in _LIBRARIES for name, version, _ in _symbols(Path(_of_compiler(lib))) if version}
    missing = [name for name, version, kind in _symbols(library) if version is None and kind == "needed" and name in ours]
    if missing:
        raise RuntimeError(f"{library.name} needs symbols that older systems lack: {', '.join(missing)}")


def _allowed(policy: str) -> set[str]:
    """The versions of symbols that a policy allows, such as GLIBC_2.28."""
    text = importlib.resources.files("auditwheel").joinpath("policy/manylinux-policy.json").read_text()
    for p in json.loads(text):
        if p["name"] == policy:
            return {f"{name}_{v}" for name, versions in p["symbol_versions"][os.uname().machine].items() for v in versions}
    raise ValueError(f"auditwheel does not know the policy {policy}")


def _of_compiler(name: str) -> str:
    return subprocess.run(["g++", f"-print-file-name={name}"], check=True, capture_output=True, text=True).stdout.strip()


def _symbols(library: Path) -> Iterator[tuple[str, str | None, str]]:
    """The dynamic symbols of a library: name, version if it has one, and type ("needed" if the library does not define it)."""
    with open(library, "rb") as f:
        elf = ELFFile(f)
        defined, versions = elf.get_section_by_name(".gnu.version_d"), elf.get_section_by_name(".gnu.version")
        names = {version["vd_ndx"]: next(iter(about)).name for version, about in defined.iter_versions()} if defined else {}
        for i, symbol in enumerate(elf.get_section_by_name(".dynsym").iter_symbols()):
            index = versions.get_symbol(i)["ndx"]
            if symbol["st_shndx"] == "SHN_UNDEF":
                if symbol["st_info"]["bind"] != "STB_WEAK":
                    yield symbol.name, "some" if isinstance(index, int) else None, "needed"
            elif symbol["st_shndx"] != "SHN_ABS":
                yield symbol.name, names.get(index & 0x7FFF) if isinstance(index, int) else None, symbol["st_info"]["type"]


def _stand_in(library: Path, allowed: set[str], folder: Path) -> None:
    """Writes a library of the same name with the newest allowed version of each symbol."""
    newest: dict[str, tuple[list[int], str, str]] = {}
    for name, version, kind in _symbols(library):
        if version in allowed:
            age = [int(n) for n in re.findall(r"\d+", version)]
            newest[name] = max(newest.get(name, (age, version, kind)), (age, version, kind))
    code, by_version = [], defaultdict(list)
    for name, (_, version, kind) in newest.items():
        section, about = _SECTIONS.get(kind, (".text", "function"))
        code.append(f"{section}\n.globl {name}\n.type {name},@{about}\n{name}: .zero 8\n.size {name},8\n")
        by_version[version].append(name)
    source, script = folder / f"{library.name}.s", folder / f"{library.name}.map"
    source.write_text("".join(code))
    script.write_text("".join(f"{version} {{ {' '.join(f'{name};' for name in found)} }};\n" for version, found in sorted(by_version.items())))
    command = ["g++", "-shared", "-nostdlib", f"-Wl,-soname,{library.name}", f"-Wl,--version-script={script}", "-o", str(folder / library.name), str(source)]
    subprocess.run(command, check=True)
