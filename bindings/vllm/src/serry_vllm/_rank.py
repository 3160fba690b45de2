"""The first process of a rank under serry run: vLLM's API server. Its arguments are those of ``vllm serve``."""

from __future__ import annotations

import dataclasses
import os
import socket
import sys
import time

from ._state import Report, Settings

_HIDDEN = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")

#: For so many seconds a replacement leaves shared cores to the other ranks, which prefill the continued streams and restore replicas.
_YIELD = 5


def main() -> None:
    settings = Settings.inherited()
    if settings is None:
        sys.exit("this is a part of serry-vllm serve; run that instead")
    hidden = {name: os.environ.pop(name) for name in list(os.environ) if name in _HIDDEN or name.startswith("TORCHELASTIC_")}
    host = "127.0.0.1" if settings.hosts == 1 else "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
    # This socket never listens. It keeps the port for vLLM, which can bind it too.
    with socket.socket(socket.AF_INET6 if host == "::" else socket.AF_INET) as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind((host, 0))
        port = reserved.getsockname()[1]
        settings = dataclasses.replace(settings, rank=int(hidden["RANK"]), pid=os.getpid(), port=port, hidden=hidden)
        settings.files.write(Report(port=port))
        os.environ.update(settings.environment(), VLLM_CPU_OMP_THREADS_BIND=settings.cores[int(hidden["LOCAL_RANK"])])
        if "SERRY_REJOIN" in os.environ and "nobind" in settings.cores:
            time.sleep(_YIELD)
        sys.argv = ["vllm", "serve", *sys.argv[1:], "--host", host, "--port", str(port)]

        from vllm.entrypoints.cli.main import main as serve

        serve()
    sys.exit(1)  # vLLM also returns when its engine has died, and serry run restarts only a rank that has failed


if __name__ == "__main__":
    main()
