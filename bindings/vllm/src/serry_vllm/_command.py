"""The command line of ``serry-vllm``."""

from __future__ import annotations

import argparse
import dataclasses
import ipaddress
import json
import os
import re
import sys
import tempfile
from collections.abc import Callable
from typing import Any, NoReturn

from . import _plan, _ports, _proxy
from ._launcher import Launcher
from ._plan import Refused, WrongArguments
from ._state import Settings

_ABOUT = """\
Serve a mixture-of-experts model with vLLM's CPU build, and keep serving when a rank dies. Each rank is a vLLM server that holds a share
of the experts. One port serves OpenAI's API before all of them, until Ctrl-C or SIGTERM. A rank that dies or hangs is restarted, its
experts are copied between the others, and its streams go on elsewhere.

--proxy-NAME VALUE gives the proxy its flag --NAME (see serry proxy --help), such as --proxy-tls-cert, --proxy-tls-key,
--proxy-api-key-file, --proxy-retries and --proxy-stall-timeout. A proxy that dies is restarted.
If the ranks have an --api-key, add --proxy-engine-key-file FILE.

For a group of prefillers or of decoders, give vLLM's --kv-transfer-config and --rank-port, and name each rank to another serry proxy.
The ranks of a host have the bootstrap ports from VLLM_MOONCAKE_BOOTSTRAP_PORT (8998) upwards.

Other arguments that are not listed here go to each vLLM server (see vllm serve --help).
VLLM_LOGGING_LEVEL=INFO shows their logs."""

_MORE = """\
examples:
  serry-vllm serve ibm-granite/granite-3.1-1b-a400m-instruct --ranks 3 --enforce-eager
  serry-vllm serve MODEL --ranks 2 --nnodes 2 --node-rank 1 --rdzv node0:29500
  serry-vllm serve MODEL --port 8001 --rank-port 8010 \\
      --kv-transfer-config '{"kv_connector": "MooncakeConnector", "kv_role": "kv_producer"}'

exit codes: 0 stopped by a signal, 1 could not start or go on, 2 wrong command line"""

#: The flags that go to serry run unchanged.
_RUN_FLAGS = {
    "rdzv": ("HOST:PORT", "where node 0 serves the rendezvous; needed for several hosts"),
    "run-id": ("NAME", "separates jobs that share a rendezvous"),
    "witness": ("URL", "etcd://host:2379 of an etcd that breaks the tie when exactly half of the ranks are lost"),
    "log-dir": ("DIR", "also write each rank's output to rank-N.log in this directory"),
}

_RANK_PORT = (
    "this host's ranks listen on PORT, PORT+1 and so on, for another proxy; on all interfaces unless --host is loopback and there is"
    " one host (default: free ports)"
)

_REPLICAS = (
    "ranks that hold each expert (default 2); 1 takes less memory, but after a loss all requests pause while the"
    " lost experts are read again"
)

_TORCHRUN_NAMES = {"--nproc-per-node": "--ranks", "--rdzv-endpoint": "--rdzv", "--rdzv-id": "--run-id"}


def _number(least: int, most: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not re.fullmatch(r"\s*[-+]?\d{1,9}\s*", text) or not least <= int(text) <= most:
            raise argparse.ArgumentTypeError(f"want a number from {least} to {most}, not {text!r}")
        return int(text)

    return parse


def _seconds(text: str) -> float:
    match = re.fullmatch(r"\s*(\d+\.?\d*)\s*(s|m|min|h|)\s*", text.lower())
    seconds = float(match[1]) * {"m": 60, "min": 60, "h": 3600}.get(match[2], 1) if match else 0
    if not 1 <= seconds <= 86400:
        raise argparse.ArgumentTypeError(f"want a duration from 1s to 24h, such as 30s or 5m, not {text!r}")
    return seconds


def _split_proxy_flags(words: list[str], error: Callable[[str], NoReturn]) -> tuple[list[str], list[str]]:
    """Returns the words --proxy-NAME VALUE as the proxy's flags, and the other words."""
    flags, others, rest = [], [], iter(words)
    for word in rest:
        name, equals, value = word.partition("=")
        if not (name := name.replace("_", "-")).startswith("--proxy-"):
            others.append(word)
            continue
        if (own := name.removeprefix("--proxy-")) in _proxy.OWN_FLAGS:
            error(f"{name} cannot be used: the proxy serves this command's ranks, at --host and --port")
        if not equals and (value := next(rest, "--")).startswith("--"):
            error(f"{name} needs a value")
        flags.append(f"--{own}={value}")
    return flags, others


def parse(argv: list[str]) -> tuple[argparse.Namespace, list[str]]:
    """Returns the launcher's flags, and the arguments for vLLM. It exits after --help or a mistake."""
    parser = argparse.ArgumentParser(
        "serry-vllm serve",
        "serry-vllm serve MODEL [flags] [vLLM's arguments]",
        _ABOUT,
        _MORE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("-n", "--ranks", type=_number(1, 1024), default=3, metavar="N", help="ranks on this host (default 3)")
    add("--replicas", type=_number(1, 1024), default=2, metavar="N", help=_REPLICAS)
    add("--host", default="127.0.0.1", help="address to listen on; 0.0.0.0 for all (default 127.0.0.1)")
    add("--port", type=_number(0, 65535), default=8000, help="port to listen on; 0 for a free port (default 8000)")
    add("--rank-port", type=_number(1, 65535), default=0, metavar="PORT", help=_RANK_PORT)
    add("--rank-timeout", type=_seconds, default=30.0, metavar="TIME", help="a rank that is this late in a layer is evicted (default 30s)")
    add("--start-timeout", type=_seconds, default=1800.0, metavar="TIME", help="limit for a start without progress (default 30m)")
    add("--max-restarts", type=_number(-1, 10**9), default=-1, metavar="N", help="restarts of each rank (default -1: no limit)")
    add("--nnodes", type=_number(1, 1024), default=1, metavar="N", help="number of hosts; run the command on each (default 1)")
    add("--node-rank", type=_number(0, 1023), default=0, metavar="N", help="index of this host, from 0")
    for name, (metavar, about) in _RUN_FLAGS.items():
        add(f"--{name}", metavar=metavar, help=about)
    add("--master-addr", metavar="HOST", help="host part of --rdzv, as in torchrun")
    add("--master-port", default="29500", metavar="PORT", help="port part of --rdzv, as in torchrun (default 29500)")
    add("--json", action="store_true", help="print the events as JSON lines")

    def spelled(word: str) -> str:
        name, equals, value = word.partition("=")
        name = name.replace("_", "-")
        name = _TORCHRUN_NAMES.get(name, name)
        return name + equals + value if name in parser._option_string_actions else word

    if argv[:1] not in (["serve"], ["-h"], ["--help"]):
        parser.error("the only command is serve")
    proxy, words = _split_proxy_flags(argv[argv[0] == "serve" :], parser.error)
    flags, arguments = parser.parse_known_args([spelled(word) for word in words if word != "--"], argparse.Namespace(proxy=proxy))
    if flags.master_addr and not flags.rdzv:
        flags.rdzv = f"{f'[{flags.master_addr}]' if ':' in flags.master_addr else flags.master_addr}:{flags.master_port}"
    if not arguments:
        parser.error("name a model")
    if arguments[0].startswith(("/", "./", "../", "~")) and not os.path.exists(arguments[0]):
        parser.error(f"the model {arguments[0]} does not exist: give its folder, or its name on Hugging Face")
    if flags.ranks * flags.nnodes < flags.replicas:
        parser.error(f"{flags.replicas} replicas of each expert need at least {flags.replicas} ranks: raise --ranks")
    if flags.ranks * flags.nnodes == 1:
        parser.error("surviving the loss of a rank needs at least 2 ranks: raise --ranks, or use vllm serve")
    if flags.nnodes > 1 and not flags.rdzv:
        parser.error("several hosts need --rdzv HOST:PORT, an address of node 0")
    if flags.node_rank >= flags.nnodes:
        parser.error(f"--node-rank {flags.node_rank} must be below --nnodes {flags.nnodes}")
    if flags.rank_port and flags.port in range(flags.rank_port, flags.rank_port + flags.ranks):
        parser.error(f"--rank-port gives the ranks {_ports.span(flags.rank_port, flags.ranks)}, so --port {flags.port} must be another one")
    return flags, arguments


def rank_host(flags: argparse.Namespace) -> str:
    """Returns the address on which the ranks listen. The launcher and its proxy must reach them at 127.0.0.1."""
    try:
        loopback = ipaddress.ip_address(flags.host.strip("[]")).is_loopback
    except ValueError:
        loopback = flags.host == "localhost"
    return _ports.all_interfaces() if flags.nnodes > 1 or (flags.rank_port and not loopback) else "127.0.0.1"


def main() -> NoReturn:
    flags, arguments = parse(sys.argv[1:])

    def say(event: str, text: str, **fields: Any) -> None:
        if flags.json:
            print(json.dumps({"event": event, "text": text, **fields}), flush=True)
        elif event != "error":
            print(f"serry-vllm: {text}", flush=True)

    run = [f"--{name.replace('_', '-')}={getattr(flags, name)}" for name in ("ranks", "nnodes", "node_rank", "max_restarts")]
    run += [f"--{name}={value}" for name in _RUN_FLAGS if (value := getattr(flags, name.replace("-", "_")))]
    try:
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        _plan.check_memory(memory, flags.ranks, _plan.Need(weights=0))  # before the slow checks
        with tempfile.TemporaryDirectory(prefix="serry-vllm-") as folder:
            settings = Settings(folder, flags.nnodes, flags.ranks, flags.replicas, flags.rank_timeout, flags.start_timeout, [])
            settings = dataclasses.replace(settings, rank_host=rank_host(flags), rank_port=flags.rank_port)
            Launcher(settings, [f"--host={flags.host}", f"--port={flags.port}", *flags.proxy], run, arguments, say).run()
    except Refused as error:
        say("error", str(error))
        print(f"serry-vllm: {error}", file=sys.stderr)
        sys.exit(2 if isinstance(error, WrongArguments) else 1)
    sys.exit(0)
