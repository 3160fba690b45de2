"""What the launcher and its ranks tell each other: settings in the environment, and reports in the launcher's temporary folder."""

from __future__ import annotations

import contextlib
import json
import os
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path

from ._plan import Shares

_VARIABLE = "_SERRY_VLLM"

#: The seconds between a process's signs of life.
BEAT = 1.0


@dataclass(frozen=True)
class Settings:
    """Reaches each process of a rank."""

    folder: str
    hosts: int
    ranks_per_host: int
    replicas: int
    rank_timeout: float
    start_timeout: float
    cores: list[str]
    """VLLM_CPU_OMP_THREADS_BIND, by local rank."""
    worker: str = ""
    """The class that vLLM would use as its worker."""
    rank_host: str = "127.0.0.1"
    """The address on which the ranks listen."""
    rank_port: int = 0
    """The port of local rank 0, which the others follow; 0 for free ports."""
    connector_ports: dict[str, int] | None = None
    """The ports of local rank 0's KV connectors, by vLLM's variable. It is None without a connector."""
    affinity: list[list[int]] = field(default_factory=list)
    """The CPUs of each local rank's NUMA node. It is empty unless the ranks are confined to nodes."""
    unbound: bool = False
    """vLLM must not bind the ranks' memory to NUMA nodes."""

    # The rank's first process, vLLM's API server, adds these.
    rank: int = -1
    pid: int = 0
    port: int = 0
    hidden: dict[str, str] = field(default_factory=dict)
    """The variables of serry run that vLLM would take for those of its own distributed setup."""

    @property
    def shares(self) -> Shares:
        return Shares(self.hosts, self.ranks_per_host, self.replicas)

    @property
    def files(self) -> Files:
        return Files(Path(self.folder), self.pid)

    def environment(self) -> dict[str, str]:
        return {_VARIABLE: json.dumps(asdict(self))}

    @classmethod
    def inherited(cls) -> Settings | None:
        """Returns None in a process that serry-vllm has not started."""
        text = os.environ.get(_VARIABLE)
        return cls(**json.loads(text)) if text else None


@dataclass(frozen=True)
class Coverage:
    """The ranks and the replicas of the world, as all ranks have agreed on them."""

    urls: list[str]
    """By rank; empty for one that is lost."""
    missing_experts: int
    missing_replicas: int
    time: float
    """time.monotonic() before the ranks exchanged this."""
    layers: int = 1
    """Those with experts."""


@dataclass(frozen=True)
class Report:
    """How far a rank has come."""

    stage: str = "starting vLLM"
    port: int = 0
    url: str = ""
    coverage: Coverage | None = None
    error: str = ""


@dataclass(frozen=True)
class Files:
    """The files of one run of a rank."""

    folder: Path
    pid: int

    def _path(self, kind: str) -> Path:
        return self.folder / f"{self.pid}.{kind}"

    def write(self, report: Report) -> None:
        write_whole(self._path("report"), json.dumps(asdict(report)))

    def read(self) -> Report:
        try:
            fields = json.loads(self._path("report").read_text())
        except FileNotFoundError:
            return Report()
        return Report(**fields | {"coverage": fields["coverage"] and Coverage(**fields["coverage"])})

    def beat(self, process: str) -> None:
        """Records that one of the rank's processes is alive."""
        write_whole(self._path(f"{process}.beat"), repr(time.monotonic()))

    def last_beat(self, process: str) -> float | None:
        with contextlib.suppress(FileNotFoundError):
            return float(self._path(f"{process}.beat").read_text())
        return None

    def record_shared_memory(self, name: str) -> None:
        """Records a name in /dev/shm. Python's resource tracker would remove it, but is killed with the rank."""
        with self._path("shm").open("a") as names:
            names.write(f"{name}\n")

    def unlink_shared_memory(self) -> None:
        """Removes the recorded names. Processes that have opened them keep their memory."""
        with contextlib.suppress(FileNotFoundError):
            for name in self._path("shm").read_text().split():
                Path("/dev/shm", name).unlink(missing_ok=True)

    def remove(self) -> None:
        self.unlink_shared_memory()
        for path in self.folder.glob(f"{self.pid}.*"):
            path.unlink(missing_ok=True)


def write_whole(path: Path, text: str) -> None:
    """Replaces a file so that no reader sees a part of it."""
    partial = path.with_name(f"{path.name}.partial")
    partial.write_text(text)
    partial.replace(path)
