"""Prints the public names of the installed package mooncake as JSON: for each, its parameters, or null if it has none that can be named."""

import ast
import importlib.util
import inspect
import json
import pathlib
import pkgutil
import re

import mooncake

# Mooncake's need torch and a GPU, so their classes are read from the source.
FROM_SOURCE = "allocator", "mooncake_elastic_buffer", "mooncake_ep_buffer"
IMPORTED = (
    "async_store", "buffer_pool", "engine", "http_metadata_server", "mooncake_config", "mooncake_store_service", "store",
    "structured_object_store",
)  # fmt: skip
names = {}


def parameters(value):
    if inspect.isfunction(value) or inspect.ismethod(value) or hasattr(value, "__dataclass_fields__"):
        return [n for n, p in inspect.signature(value).parameters.items() if n != "self" and n[0] != "_" and p.kind != p.VAR_POSITIONAL]
    line = (value.__doc__ or "").partition("\n")[0] if inspect.isroutine(value) else ""  # pybind11 writes the signature there
    return re.findall(r", (\w+): ", line) if "(self: " in line and "arg0" not in line else None


for module in pkgutil.iter_modules(mooncake.__path__):
    if not module.name.startswith(("_", "lib")):
        names[module.name] = None
for name in IMPORTED:
    module = importlib.import_module(f"mooncake.{name}")
    for member in dir(module):
        value = getattr(module, member, None) if member[0] != "_" and not member.startswith("Engram") else module
        if inspect.ismodule(value) or not (getattr(value, "__module__", None) or "mooncake").startswith("mooncake"):
            continue
        names[f"{name}.{member}"] = parameters(value)
        if inspect.isclass(value):
            for attribute in {*dir(value), *getattr(value, "__annotations__", ())} - {"name", "value"}:
                if attribute[0] != "_":
                    names[f"{name}.{member}.{attribute}"] = parameters(getattr(value, attribute, None))
for name in FROM_SOURCE:
    if importlib.util.find_spec("serry"):
        classes = inspect.getmembers(importlib.import_module(f"mooncake.{name}"), inspect.isclass)
        # Mooncake's Buffer has the methods of both kinds of buffer, and raises an error for those of the other kind.
        members = {n: dir(c) + dir(getattr(c, "create_elastic", c)) for n, c in classes}
    else:
        tree = ast.parse(pathlib.Path(mooncake.__path__[0], f"{name}.py").read_text())
        members = {c.name: [f.name for f in c.body if isinstance(f, ast.FunctionDef)] for c in tree.body if isinstance(c, ast.ClassDef)}
    for member, attributes in members.items():
        if member[0] != "_":
            names |= dict.fromkeys([f"{name}.{member}", *(f"{name}.{member}.{a}" for a in attributes if a[0] != "_")])
print(json.dumps(names))
