"""The command mooncake_master: Mooncake's flags and configuration file for ``serry master``."""

from __future__ import annotations

import codecs
import difflib
import os
import sys
from collections.abc import Collection

from ._gflags import FlagError, expand
from ._library import serry_file
from ._master_flags import HONOURED, NAMES, SWITCHES, is_truth, translate
from .mooncake_config import parse_json

_PROGRAM = "mooncake_master"
_MAX_FILE = 1 << 20
_FILE_ALIASES = {"client_live_ttl_sec": "client_ttl"}

_HELP = f"""usage: {_PROGRAM} [--FLAG=VALUE ...] [--config_path FILE] [-- FLAGS OF serry master]

Run the master of a KV store. This is `serry master` with Mooncake's flags, and like Mooncake's it listens on all addresses by default.
Admin calls that change anything then need SERRY_ADMIN_TOKEN. Flags override the YAML or JSON file of --config_path.
Mooncake's other flags are accepted. Each one that serry does not obey gets a warning or an error.

{{flags}}
  --json: print the addresses as one line of JSON
  --version: print the version

Exit codes: 0 after Ctrl-C or SIGTERM, 1 for a failure, 2 for a wrong command line or configuration file."""


def _warn(text: str) -> None:
    print(f"{_PROGRAM}: warning: {text}", file=sys.stderr, flush=True)


def _suggestion(name: str, known: Collection[str]) -> str:
    return "".join(f"; did you mean {close}?" for close in difflib.get_close_matches(name, known, 1))


def _load(path: str) -> object:
    """Reads a JSON or YAML file. The scalars of YAML stay text, so that `off` and `007` are not changed."""
    try:
        with open(os.path.expanduser(path), "rb") as file:
            data = file.read(_MAX_FILE + 1)
        if len(data) > _MAX_FILE:
            raise FlagError(f"{path}: the file has more than 1 MiB, so it is not a configuration file")
        text = data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
    except OSError as err:
        raise FlagError(f"cannot read {path}: {err.strerror}") from err
    except UnicodeDecodeError as err:
        raise FlagError(f"{path}: save the file as UTF-8: {err}") from err
    try:
        return parse_json(text)
    except (ValueError, RecursionError) as err:
        if path.lower().endswith(".json"):
            raise FlagError(f"{path}: not valid JSON: {err}") from err
    import yaml  # type: ignore[import-untyped,unused-ignore]

    try:
        return yaml.load(text, yaml.BaseLoader)
    except (yaml.YAMLError, RecursionError) as err:
        raise FlagError(f"{path}: not valid YAML: {' '.join(str(err).split())}") from err


def _file_settings(path: str) -> dict[str, str]:
    content = _load(path)
    if not isinstance(content, dict):
        raise FlagError(f"{path}: want settings such as `rpc_port: 50051`")
    settings = {}
    for key, value in content.items():
        name = str(_FILE_ALIASES.get(key, key))
        if name not in NAMES:
            _warn(f"{path}: ignoring the unknown setting {key!r}{_suggestion(name, NAMES)}")
        elif isinstance(value, list | dict):
            raise FlagError(f"{path}: {key} must have a single value")
        elif value not in (None, "", "null", "~"):
            settings[name] = str(int(value) if isinstance(value, float) and value.is_integer() else value)
    return settings


def _parse(argv: list[str]) -> tuple[dict[str, str], list[str]]:
    """Reads a command line as gflags does, and also `--switch true`. It returns the flags, and the arguments after `--`."""
    switches = SWITCHES | {"help", "h", "helpfull", "helpshort", "version", "json"}
    known = NAMES | switches | {"config_path"}
    flags, (rest, unknown) = {}, expand(argv, known)
    for name in unknown:
        _warn(f"ignoring the unknown flag --{name}")
    while rest and (word := rest.pop(0)) != "--":
        name, has_value, value = word.lstrip("-").partition("=")
        name = name.replace("-", "_")
        if not word.startswith("-"):
            raise FlagError(f"unexpected argument {word!r}")
        if not has_value and name.startswith("no") and name[2:] in switches:
            name, value = name[2:], "false"
        elif name not in known:
            raise FlagError(f"unknown flag --{name}{_suggestion(name, known)}")
        elif not has_value and name in switches:
            value = rest.pop(0) if rest and is_truth(rest[0]) else "true"
        elif not has_value:
            if not rest:
                raise FlagError(f"--{name} needs a value")
            value = rest.pop(0)
        flags[name] = value
    return flags, rest


def arguments(argv: list[str]) -> list[str] | None:
    """Returns the arguments of the serry command for those of mooncake_master, or None if they ask for help."""
    flags, rest = _parse(argv)
    if flags.keys() & {"help", "h", "helpfull", "helpshort"}:
        return None
    if "version" in flags:
        return ["--version"]
    if flags.pop("json", "false") != "false":
        rest.append("--json")
    settings = _file_settings(path) if (path := flags.pop("config_path", "")) else {}
    if "port" in flags:
        settings.pop("rpc_port", None)
    if "client_ttl" in flags:
        settings.pop("client_active_ttl_sec", None)
    return ["master", *translate(settings | flags, _load, _warn), *rest]


def main() -> None:
    try:
        args = arguments(sys.argv[1:])
        if args is None:
            lines = (f"  --{name}: {text}" + (f" (default {default})" if default else "") for name, (default, text) in HONOURED.items())
            print(_HELP.format(flags="\n".join(lines)))
            return
        # Launchers find a running master by its name.
        os.execv(serry_file("serry"), [_PROGRAM, *args])
    except FlagError as err:
        print(f"{_PROGRAM}: {err}\nSee {_PROGRAM} --help.", file=sys.stderr)
        sys.exit(2)
    except (ImportError, OSError, ValueError) as err:
        sys.exit(f"{_PROGRAM}: {err}")


if __name__ == "__main__":
    main()
