"""infer_structure: splits rows of nested dicts and lists into columns."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Any


class _Missing(enum.Enum):
    """An enum, so that its member survives copying and pickling."""

    MISSING = enum.auto()

    def __repr__(self) -> str:
        return "<MISSING>"


MISSING = _Missing.MISSING  # in a column, for a row whose container lacks that entry

_ESCAPES = str.maketrans({character: "\\" + character for character in "\\.["})


@dataclass
class Leaf:
    """A column that is not split further."""

    path: str
    values: list[Any]


@dataclass
class Node:
    """A column of dicts or of lists. row_mask says which rows have one."""

    path: str
    node_type: str
    children: list[Any]
    lengths: list[int] | None
    row_mask: list[bool]


def infer_structure(path: str, values: list[Any], leaves: list[Leaf], nodes: list[Node]) -> None:
    """Appends the columns of values to leaves and nodes. It splits dicts whose keys are texts, and lists of containers."""
    mask = [value is not None and value is not MISSING for value in values]
    rows = [value for value, present in zip(values, mask, strict=True) if present]
    if rows and all(isinstance(row, dict) and all(isinstance(key, str) for key in row) for row in rows):
        node, entries = Node(path, "dict", sorted(set().union(*rows)), None, mask), values
    elif rows and all(isinstance(row, list | tuple) and all(isinstance(x, dict | list | tuple | None) for x in row) for row in rows):
        entries = [dict(enumerate(value)) if present else {} for value, present in zip(values, mask, strict=True)]
        node = Node(path, "list", list(range(max(map(len, rows)))), list(map(len, entries)), mask)
    else:
        leaves.append(Leaf(path, values))
        return
    nodes.append(node)
    for child in node.children:
        column = [entry.get(child, MISSING) if present else None for entry, present in zip(entries, mask, strict=True)]
        infer_structure(f"{path}.{child.translate(_ESCAPES)}" if isinstance(child, str) else f"{path}[{child}]", column, leaves, nodes)
