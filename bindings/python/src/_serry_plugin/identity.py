"""The parts of a model's identity that do not depend on the engine."""

from __future__ import annotations

import hashlib
import json
import os
import pathlib
from typing import Any

UNREADABLE = (OSError, ValueError, LookupError, TypeError, AttributeError)
"""What reading a model's files can raise. A damaged header may have any shape."""

_INCIDENTAL = {"name_or_path", "transformers_version", "auto_map", "use_cache", "dtype", "torch_dtype"}
"""Keys of a model's configuration that say where it came from or how it was saved. So do those that begin with an underscore."""


def digest(*values: object) -> str:
    """Returns a short digest of values that JSON can express. Others count by their text."""
    text = json.dumps(values, sort_keys=True, default=lambda value: sorted(value) if isinstance(value, set) else str(value))
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def essential(value: Any) -> Any:
    """Returns a configuration without its incidental keys and empty values."""
    if not isinstance(value, dict):
        return value
    named = ((str(key), item) for key, item in value.items() if item is not None)
    return {key: essential(item) for key, item in named if key not in _INCIDENTAL and not key.startswith("_")}


def local_path(source: str, revision: str | None = None, cache: str | None = None) -> pathlib.Path | None:
    """Returns where a model or an adapter is on this host. It downloads nothing."""
    if os.path.exists(path := os.path.expanduser(source)):
        return pathlib.Path(path)
    from huggingface_hub import constants

    repository = pathlib.Path(cache or constants.HF_HUB_CACHE, "--".join(["models", *source.split("/")]))
    branch = repository / "refs" / (revision or "main")
    snapshot = repository / "snapshots" / (branch.read_text().strip() if branch.is_file() else revision or "main")
    return snapshot if snapshot.is_dir() else None
