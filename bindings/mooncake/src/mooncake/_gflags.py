"""What gflags and glog add to the command lines of Mooncake's servers."""

from __future__ import annotations

import os
from collections.abc import Collection

from _serry_plugin import variables

LOG_FLAGS = """
alsologtoemail alsologtostderr colorlogtostderr drop_log_memory log_backtrace_at log_dir log_link log_prefix logbuflevel logbufsecs
logemaillevel logfile_mode logmailer logtostderr max_log_size minloglevel stderrthreshold stop_logging_if_full_disk symbolize_stacktrace
v vmodule
""".split()
LOG_SWITCHES = frozenset(name for name in LOG_FLAGS if name.endswith("tostderr")) | {
    "drop_log_memory", "log_prefix", "stop_logging_if_full_disk", "symbolize_stacktrace"}
LOG_REASON = "the log goes to stderr, at the level of SERRY_LOG"

_MAX_FILE = 1 << 20
_MAX_DEPTH = 8


class FlagError(ValueError):
    """A setting that cannot be used."""


def _name(word: str) -> str:
    return word.lstrip("-").partition("=")[0].replace("-", "_") if word.startswith("-") else ""


def _read(path: str) -> list[str]:
    try:
        with open(os.path.expanduser(path), encoding="utf-8-sig") as file:
            text = file.read(_MAX_FILE + 1)
    except (OSError, UnicodeDecodeError) as err:
        raise FlagError(f"cannot read the --flagfile {path}: {err}") from err
    if len(text) > _MAX_FILE:
        raise FlagError(f"{path}: the file has more than 1 MiB, so it is not a file of flags")
    return [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]


def _expand(argv: list[str], optional: set[str], depth: int) -> list[str]:
    if depth > _MAX_DEPTH:
        raise FlagError("a --flagfile includes itself")
    words, rest = [], list(argv)
    while rest and rest[0] != "--":
        word = rest.pop(0)
        if (name := _name(word)) not in ("flagfile", "fromenv", "tryfromenv", "undefok"):
            words.append(word)
            continue
        if "=" not in word and not rest:
            raise FlagError(f"--{name} needs a value")
        for item in filter(None, (word.partition("=")[2] if "=" in word else rest.pop(0)).split(",")):
            if name == "flagfile":
                words += _expand(_read(item), optional, depth + 1)
            elif name == "undefok":
                optional.update((item, f"no{item}"))
            elif value := variables.text(f"FLAGS_{item}"):
                words.append(f"--{item}={value}")
            elif name == "fromenv":
                raise FlagError(f"--fromenv needs the variable FLAGS_{item}")
    return words + rest


def expand(argv: list[str], known: Collection[str]) -> tuple[list[str], list[str]]:
    """Replaces --flagfile, --fromenv and --tryfromenv by the flags that they name. It also takes out the unknown flags that --undefok
    allows, and returns their names."""
    optional: set[str] = set()
    words = _expand(argv, optional, 0)
    unknown = {name for name in optional if name not in known and name.removeprefix("no") not in known}
    return [word for word in words if _name(word) not in unknown], [_name(word) for word in words if _name(word) in unknown]
