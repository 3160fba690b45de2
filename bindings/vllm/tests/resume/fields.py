"""Writes all fields of an engine's request as a line of the file "requests" in the server's folder, if that exists."""

import array
import enum
import json
import pathlib

FILE = pathlib.Path("requests")
SKIPPED = ("tokenizer", "owner_list", "time_stats", "ll_tokenizer", "llguidance_tokenizer")  # no state of the generation


def flatten(value, path, depth):
    names = [*getattr(type(value), "__struct_fields__", ()), *getattr(value, "__dict__", ())]
    names += getattr(type(value), "__slots__", ())
    if isinstance(value, bool | int | float | str | bytes | enum.Enum | set | dict | list | tuple | array.array | None):
        yield path, repr(value)
    elif depth and names:
        for name in set(names) - set(SKIPPED):
            yield from flatten(getattr(value, name, None), f"{path}.{name}".lstrip("."), depth - 1)
    else:
        yield path, type(value).__name__


def dump(request, output):
    if output and FILE.exists():
        with FILE.open("a") as file:
            print(json.dumps(dict(flatten(request, "", 3)) | {"tokens": len(output)}), file=file)
