"""The ctypes structures have the layout that a C compiler gives those of the headers."""

import ctypes
import importlib.metadata
import pathlib
import subprocess

import serry
from serry import eplb, weights
from serry.ep import _abi, _repair

HEADERS = pathlib.Path(__file__).parents[2] / "c"
STRUCTURES = {
    _abi.Error: "serry_error",
    _abi.Info: "serry_ep_info",
    _abi.Config: "serry_ep_config",
    _repair._Array: "serry_elastic_array",
    _repair._Config: "serry_elastic_config",
    _repair._Status: "serry_elastic_status",
    eplb._Problem: "serry_eplb_problem",
    weights._EngineConfig: "serry_engine_config",
    weights._EngineInfo: "serry_engine_info",
    weights._Slice: "serry_weights_slice",
    weights._Config: "serry_weights_config",
    weights._Status: "serry_weights_status",
}


def descendants(kind):
    return {d for child in kind.__subclasses__() for d in (child, *descendants(child))}


def test_no_structure_is_left_out():
    ours = {kind for kind in descendants(ctypes.Structure) if kind.__module__.startswith("serry.")}
    assert ours - {_abi._Sized} == set(STRUCTURES)


def test_structures_match_the_headers():
    lines = ["#include <stddef.h>", *(f'#include "{header.name}"' for header in sorted(HEADERS.glob("serry*.h")))]
    for kind, struct in STRUCTURES.items():
        fits = ">=" if kind is weights._EngineConfig else "=="  # it leaves out the last fields, and its first says so
        lines.append(f'_Static_assert(sizeof({struct}) {fits} {ctypes.sizeof(kind)}, "the size of {struct}");')
        for name, _ in kind._fields_:
            field = getattr(kind, name)
            same = f"offsetof({struct}, {name}) == {field.offset} && sizeof((({struct}*)0)->{name}) == {field.size}"
            lines.append(f'_Static_assert({same}, "{struct}.{name}");')
    command = ["cc", "-fsyntax-only", f"-I{HEADERS}", "-xc", "-"]
    done = subprocess.run(command, input="\n".join(lines), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_the_package_has_its_version():
    assert serry.__version__ == importlib.metadata.version("serry")
