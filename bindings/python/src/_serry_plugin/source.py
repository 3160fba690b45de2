"""Checks the private parts of an engine that a plugin relies on. It reads the engine's source without importing it."""

from __future__ import annotations

import ast
import functools
import pathlib
from collections.abc import Callable, Iterable
from typing import NamedTuple


class Hook(NamedTuple):
    file: str
    name: str
    """A function, a class, or a class and its method."""
    parameters: str = ""
    """The first parameters of the function."""
    uses: str = ""
    """Names and attributes that its code must mention."""


def changes(root: pathlib.Path, groups: Iterable[Iterable[Hook]]) -> list[str]:
    """Says for each group of hooks how the package in a folder differs from it, or "". It parses each file once."""
    parse = functools.cache(lambda file: ast.parse((root / file).read_bytes()))
    return [_first_change(root, hooks, parse) for hooks in groups]


def _first_change(root: pathlib.Path, hooks: Iterable[Hook], parse: Callable[[str], ast.Module]) -> str:
    for hook in hooks:
        if not (root / hook.file).exists():
            return f"{hook.file} is missing"
        if found := _change(hook, parse(hook.file)):
            return f"{hook.name} in {hook.file} {found}"
    return ""


def _change(hook: Hook, module: ast.Module) -> str:
    node: ast.AST = module
    for name in hook.name.split("."):
        named = [child for child in ast.iter_child_nodes(node) if getattr(child, "name", None) == name]
        if not named:
            return "is missing"
        node = named[-1]
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        parameters, wanted = [a.arg for a in node.args.args], hook.parameters.split()
        if parameters[: len(wanted)] != wanted:
            return f"has the parameters {', '.join(parameters)}"
    mentioned = {getattr(n, "id", None) or getattr(n, "attr", None) for n in ast.walk(node)}
    gone = set(hook.uses.split()) - mentioned
    return f"no longer uses {', '.join(sorted(gone))}" if gone else ""
