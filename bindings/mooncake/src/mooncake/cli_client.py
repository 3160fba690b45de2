"""The command mooncake_client: a process that contributes memory and an SSD to a pool, so that they outlive the applications."""

from __future__ import annotations

import argparse
import contextlib
import json
import re
import signal
import socket
import sys
from collections.abc import Callable
from typing import Any

from ._gflags import LOG_FLAGS, LOG_REASON, LOG_SWITCHES, FlagError, expand
from ._store import stopping, web
from .mooncake_config import MooncakeConfig, parse_bool, parse_port, parse_size
from .store import MooncakeDistributedStore

_SWITCHES = {
    "enable_offload": "also contribute the directory MOONCAKE_OFFLOAD_FILE_STORAGE_PATH as an SSD tier",
    "enable_http_server": "serve /health and /metrics on --http_port",
    "json": "print the name and the port as one line of JSON",
}
# The flags that are ignored with a warning, and why.
_IGNORED = {
    "metadata_server": "clients learn each other's addresses from the master",
    "local_buffer_size": "nothing is staged",
    "start_offload_rpc_server": "other clients can always read this one's SSD",
    **dict.fromkeys(["threads", "mmap_arena_pool_size", "use_mmap_arena_allocator"], "serry sizes its threads and memory itself"),
    **dict.fromkeys(LOG_FLAGS, LOG_REASON),
}
_IGNORED_SWITCHES = LOG_SWITCHES | {"start_offload_rpc_server", "use_mmap_arena_allocator"}
# Values of those that ask for what serry does anyway.
_MET = {"metadata_server": "P2PHANDSHAKE", "local_buffer_size": "0", "start_offload_rpc_server": True, "logtostderr": True}


def _checked(parse: Callable[[object], Any]) -> Callable[[str], Any]:
    def check(text: str) -> Any:
        try:
            return parse(text)
        except ValueError as err:
            raise argparse.ArgumentTypeError(str(err)) from None

    return check


def _parse(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="mooncake_client",
        allow_abbrev=False,
        description="Contribute memory to a KV store until Ctrl-C or SIGTERM, after which its objects are moved to other clients "
        f"for up to {stopping.GRACE_SECONDS} s, or until a second signal. Dummy clients (setup_dummy) of this host find the pool "
        "through --port. Mooncake's other flags, such as --metadata_server and --threads, are ignored with a warning.",
        epilog="Exit codes: 0 after Ctrl-C or SIGTERM, 1 for a failure, 2 for a wrong command line.",
    )
    port, size = _checked(parse_port), _checked(parse_size)
    parser.add_argument("--host", default="0.0.0.0", help="address of this host; with :PORT, the name of the segment (default: any)")
    parser.add_argument("--port", type=port, default=50052, help="loopback port for dummy clients; 0 picks a free one (default: 50052)")
    parser.add_argument("--master_server_address", default="127.0.0.1:50051", help="host:port or etcd://... (default: %(default)s)")
    parser.add_argument("--global_segment_size", type=size, default="4 GB", help="memory to contribute (default: %(default)s)")
    parser.add_argument("--protocol", default="tcp", help="tcp, rdma, or cxl to contribute MC_CXL_DEV_PATH (default: tcp)")
    parser.add_argument("--device_names", default="", help="RDMA devices, separated by commas (default: all)")
    parser.add_argument("--tenant_id", default="default", help="the tenant of its dummy clients (default: default)")
    parser.add_argument("--http_port", type=port, default=9300, help="(default: 9300)")
    for name in *_SWITCHES, *_IGNORED_SWITCHES:
        text, default = _SWITCHES.get(name, argparse.SUPPRESS), False if name in _SWITCHES else None
        parser.add_argument(f"--{name}", type=_checked(parse_bool), nargs="?", const=True, default=default, metavar="BOOL", help=text)
        parser.add_argument(f"--no{name}", dest=name, action="store_false", default=default, help=argparse.SUPPRESS)
    for name in _IGNORED.keys() - _IGNORED_SWITCHES:
        parser.add_argument(f"--{name}", help=argparse.SUPPRESS)
    try:
        argv, unknown = expand(argv, vars(parser.parse_args([])))
    except FlagError as err:
        parser.error(str(err))
    args = parser.parse_args(["-" + word if re.match(r"-([a-z]{2}|v=|v$)", word) else word for word in argv])  # gflags also takes one dash
    ignored = {name: why for name, why in _IGNORED.items() if getattr(args, name) not in (None, _MET.get(name))}
    for name, why in (ignored | dict.fromkeys(unknown, "it is unknown")).items():
        print(f"{parser.prog}: warning: ignoring {name}: {why}", file=sys.stderr, flush=True)
    return args


def _segment_name(host: str, port: int) -> str:
    """Returns a name that a restart keeps, so that dummy clients go on preferring it, or "" for the default."""
    if not port or ":" in host:
        return ""
    return f"{socket.gethostname() if host == '0.0.0.0' else host}:{port}"


def main() -> None:
    args = _parse(sys.argv[1:])
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    config = MooncakeConfig(
        args.host, "", args.global_segment_size, 0, args.protocol, args.device_names, args.master_server_address, args.enable_offload,
        tenant_id=args.tenant_id, enable_client_http_server=args.enable_http_server, client_http_port=args.http_port,
    )  # fmt: skip
    with contextlib.closing(MooncakeDistributedStore()) as store:
        if code := store._setup(config, None, False, name=_segment_name(args.host, args.port)):
            sys.exit(f"mooncake_client: cannot join the pool (error {code}); the reason is above")
        state = store._client.control("describe")[1]
        pool = {
            "master": state["master"], "cluster": state["cluster"], "tenant": args.tenant_id, "segment": state["name"],
            "hostname": state["address"].rpartition(":")[0], "protocol": args.protocol, "devices": args.device_names,
        }  # fmt: skip
        try:
            server = web.serve_pool(pool, args.port)
        except OSError as err:
            sys.exit(f"mooncake_client: cannot listen on port {args.port}: {err.strerror}; choose another --port")
        with contextlib.closing(server), contextlib.suppress(KeyboardInterrupt):
            for number in stopping.SIGNALS:
                signal.signal(number, signal.default_int_handler)
            text = f"contributing {args.global_segment_size} bytes as {state['name']}; dummy clients connect to 127.0.0.1:{server.port}"
            print(json.dumps({"segment": state["name"], "port": server.port}) if args.json else text, flush=True)
            web.sleep_until_interrupted()
        stopping.drain(store._client)
        if store._close():
            sys.exit("mooncake_client: hard pins were lost; the reason is above")


if __name__ == "__main__":
    main()
