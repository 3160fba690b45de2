"""The command mooncake_http_metadata_server: Mooncake's flags for ``serry metadata``."""

from __future__ import annotations

import argparse
import os
import sys

from ._library import serry_file


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="mooncake_http_metadata_server",
        description="Serve the names of transfer engines at http://HOST:PORT/metadata. The server has no authentication.",
        epilog="Exit codes: 0 after Ctrl-C or SIGTERM, 1 for a failure, 2 for a wrong command line.",
    )
    parser.add_argument("--host", default="0.0.0.0", help="address to listen on (default: all, as in Mooncake)")
    parser.add_argument("--port", type=int, default=8080, help="port to listen on; 0 picks a free one (default: 8080)")
    parser.add_argument("--log-level", type=str.upper, choices=["DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL"], help="ignored")
    parser.add_argument("--json", action="store_true", help="print the URL as JSON")
    args = parser.parse_args()
    if not 0 <= args.port <= 65535:
        parser.error(f"--port {args.port}: want a number from 0 to 65535")
    if args.log_level:
        print(f"{parser.prog}: warning: ignoring --log-level: SERRY_LOG sets the log level", file=sys.stderr, flush=True)
    host = args.host.strip().strip("[]")
    listen = f"[{host}]:{args.port}" if ":" in host else f"{host}:{args.port}"
    try:
        os.execv(serry_file("serry"), [parser.prog, "metadata", f"--listen={listen}", *(["--json"] if args.json else [])])
    except (ImportError, OSError) as err:
        sys.exit(f"{parser.prog}: {err}")


if __name__ == "__main__":
    main()
