"""The only reader of serry's and Mooncake's environment variables in Python. It has the rules of the Go package knob.

A variable that only an engine, a compiler or the system defines is read as that program reads it, and not here.
"""

from __future__ import annotations

import os

_TRUE = "on", "1", "true", "t", "yes", "y", "enable", "enabled"
_FALSE = "off", "0", "false", "f", "no", "n", "disable", "disabled"


def verbatim(name: str) -> str:
    """Returns a variable as release 0.2.0 read it, for finding the files that it made."""
    return os.environ.get(name, "")


def text(*names: str) -> str:
    """Returns the first of these variables that is set and not empty, or "". It drops the surrounding white space and one pair of
    quotes, which env files leave behind."""
    for name in names:
        value = verbatim(name).strip()
        if len(value) >= 2 and value[0] == value[-1] and value[0] in "\"'":
            value = value[1:-1]
        if value:
            return value
    return ""


def path(*names: str) -> str:
    """Is text for a path, in which ~ is the home directory."""
    return os.path.expanduser(text(*names))


def truth(value: str) -> bool | None:
    """Returns None for a word that is not a truth value."""
    return True if value.lower() in _TRUE else False if value.lower() in _FALSE else None


def is_on(name: str) -> bool:
    """Returns whether the variable is set to anything but a false value. Unlike switch, it accepts a count, such as SERRY_REJOIN."""
    return truth(text(name) or "0") is not False


def switch(name: str, default: bool = False) -> bool:
    """Raises ValueError if the variable is set to something other than a truth value."""
    if not (value := text(name)):
        return default
    if (result := truth(value)) is None:
        raise ValueError(f"{name}={value!r} is invalid: use 0 or 1")
    return result


def names() -> list[str]:
    """Returns the names of the variables that are set and not empty, in order."""
    return sorted(filter(text, os.environ))
