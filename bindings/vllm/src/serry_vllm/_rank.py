"""The first process of a rank under serry run: vLLM's API server. Its arguments are those of ``vllm serve``."""

from __future__ import annotations

import dataclasses
import os
import sys
import time
from pathlib import Path

from _serry_plugin import variables

from . import _connector, _ports
from ._state import Files, Report, Settings

_HIDDEN = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")

#: For so many seconds a replacement leaves shared cores to the other ranks, which prefill the continued streams and restore replicas.
_YIELD = 5


def main() -> None:
    settings = Settings.inherited()
    if settings is None:
        sys.exit("this is a part of serry-vllm serve; run that instead")
    hidden = {name: os.environ.pop(name) for name in list(os.environ) if name in _HIDDEN or name.startswith("TORCHELASTIC_")}
    host, local_rank = settings.rank_host, int(hidden["LOCAL_RANK"])
    port = settings.rank_port + local_rank if settings.rank_port else 0
    try:
        reserved = _ports.reserve(host, port)
    except OSError as error:
        Files(Path(settings.folder), os.getpid()).write(Report(error=f"cannot listen on port {port}: {error.strerror}"))
        sys.exit(1)
    with reserved:
        port = reserved.getsockname()[1]
        settings = dataclasses.replace(settings, rank=int(hidden["RANK"]), pid=os.getpid(), port=port, hidden=hidden)
        settings.files.write(Report(port=port))
        os.environ.update(settings.environment(), VLLM_CPU_OMP_THREADS_BIND=settings.cores[local_rank])
        if settings.affinity:  # the worker inherits it, and vLLM binds its memory to the node of these CPUs
            os.sched_setaffinity(0, settings.affinity[local_rank])
        if settings.connector_ports is not None:
            os.environ.update(_connector.environment(settings.connector_ports, local_rank))
        if variables.is_on("SERRY_REJOIN") and "nobind" in settings.cores:
            time.sleep(_YIELD)
        sys.argv = ["vllm", "serve", *sys.argv[1:], "--host", host, "--port", str(port)]

        from vllm.entrypoints.cli.main import main as serve

        serve()
    sys.exit(1)  # vLLM also returns when its engine has died, and serry run restarts only a rank that has failed


if __name__ == "__main__":
    main()
