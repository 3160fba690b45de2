"""Lists an engine's HTTP routes and the fields of its requests, from its source."""

from __future__ import annotations

import ast
import pathlib
import re
from typing import NamedTuple

PROXY = pathlib.Path(__file__).resolve().parents[1] / "internal/proxy"
_REGISTERS = {"get", "post", "put", "delete", "patch", "route", "api_route", "add_api_route", "websocket"}
_REQUEST = re.compile(r"(Request|RequestMixin|ReqInput|Fields|Params)$")


class Interface(NamedTuple):
    routes: set[str]
    fields: set[str]
    """Each is CLASS.FIELD."""


def read(package: pathlib.Path) -> Interface:
    """package is the folder vllm or sglang/srt."""
    found = Interface(set(), set())
    for file in [*package.glob("entrypoints/**/*.py"), *package.glob("managers/io_struct.py")]:
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.Call):
                found.routes.update(_paths(node))
            elif isinstance(node, ast.ClassDef) and _REQUEST.search(node.name):
                names = (ast.unparse(one.target) for one in node.body if isinstance(one, ast.AnnAssign))
                found.fields.update(f"{node.name}.{name}" for name in names if not name.startswith("_"))
    return found


def _paths(call: ast.Call) -> list[str]:
    """Returns the path that a call registers. That can be the default of a variable."""
    if not isinstance(call.func, ast.Attribute) or call.func.attr not in _REGISTERS or not call.args:
        return []
    if not re.search("app|router", ast.unparse(call.func.value)):
        return []
    texts = (node.value for node in ast.walk(call.args[0]) if isinstance(node, ast.Constant))
    return [text for text in texts if isinstance(text, str) and text.startswith("/")]


def passes(route: str) -> bool:
    """Says whether the proxy passes a route through."""
    listed = [line for line in (PROXY / "clientroutes.txt").read_text().splitlines() if line.startswith("/")]
    return any(route == one or one.endswith("*") and route.startswith(one[:-1]) for one in listed)


def news(tested: Interface, other: Interface) -> list[str]:
    """Describes what a release has that the tested one lacks."""
    states = {True: "passes through the proxy", False: "closed; if it is for clients, give it to --pass-route"}
    lines = [f"new route {route}: {states[passes(route)]}" for route in sorted(other.routes - tested.routes)]
    advice = "the proxy passes it on; check that it names no address or rank"
    return lines + [f"new field {field}: {advice}" for field in sorted(other.fields - tested.fields)]
