"""The command mooncake_http_metadata_server: Mooncake's flags for ``serry metadata``."""

from __future__ import annotations

import argparse
import enum
import os
import select
import subprocess
import sys
import threading
import weakref

from ._library import serry_file

_START_SECONDS = 60


def _listen(host: str, port: int) -> str:
    host = host.strip().strip("[]")
    return f"--listen=[{host}]:{port}" if ":" in host else f"--listen={host}:{port}"


class KVPoll(enum.Enum):
    """States of a server. poll returns only the first and the last."""

    Failed = 0
    Bootstrapping = 1
    WaitingForInput = 2
    Transferring = 3
    Success = 4


class KVBootstrapServer:
    """A metadata server for the time of this process. It runs in a child, which close or the end of the interpreter stops."""

    def __init__(self, port: int, host: str = "0.0.0.0") -> None:
        self.port, self.host = port, host
        self._child: subprocess.Popen[bytes] | None = None

    def run(self) -> threading.Thread:
        """Returns when the server listens, with a thread that ends with it. Raises RuntimeError if it cannot start."""
        command = [str(serry_file("serry")), "metadata", _listen(self.host, self.port), "--json"]
        self._child = child = subprocess.Popen(command, stdout=subprocess.PIPE)
        weakref.finalize(self, child.terminate)
        assert child.stdout
        if not select.select([child.stdout], [], [], _START_SECONDS)[0] or not child.stdout.readline():
            self.close()
            raise RuntimeError(f"the metadata server has not started on {self.host}:{self.port}; the reason is on stderr")
        thread = threading.Thread(target=child.communicate, name="mooncake metadata server", daemon=True)
        thread.start()
        return thread

    def close(self) -> None:
        if self._child:
            self._child.kill()
            self._child.wait()

    def poll(self) -> KVPoll:
        return KVPoll.Success if self._child and self._child.poll() is None else KVPoll.Failed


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
    try:
        os.execv(serry_file("serry"), [parser.prog, "metadata", _listen(args.host, args.port), *(["--json"] if args.json else [])])
    except (ImportError, OSError) as err:
        sys.exit(f"{parser.prog}: {err}")


if __name__ == "__main__":
    main()
