"""The launcher's decisions: which of its ranks hang, and what the proxy is told."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from ._state import Coverage, Report


@dataclass
class Rank:
    """One run of a rank of this host, as the launcher sees it. Times are those of time.monotonic()."""

    number: int
    pid: int
    started: float
    report: Report = field(default_factory=Report)
    heartbeats: dict[str, float | None] = field(default_factory=dict)
    """When its engine and its worker last showed signs of life."""
    loaded: float = 0.0
    """When it has last loaded an expert, or has heard of another host that has."""
    answered: float | None = None
    """When its API server last passed a health check."""
    ready: bool = False
    killed: bool = False


def newest(ranks: Iterable[Rank]) -> Coverage | None:
    return max((r.report.coverage for r in ranks if r.report.coverage), key=lambda c: c.time, default=None)


def hang(rank: Rank, coverage: Coverage | None, now: float, rank_timeout: float, start_timeout: float, loaded: float = 0.0) -> str:
    """Returns why a rank must be killed, or an empty string. A hanging process cannot exit by itself.

    loaded is the latest Rank.loaded of this host. A rank that waits for a load is not late while that progresses.
    """
    own = rank.report.coverage
    # The delay lets a rank that has died, or can still exit, be reported as such. vLLM may take longer to exit after its worker's death.
    if own and coverage and own.time < coverage.time < now - 2 and rank.report.url not in coverage.urls:
        return "its worker was evicted (--rank-timeout) or has died (dmesg shows whether memory ran out)"
    if rank.answered is None:
        late = now - max(rank.started, loaded) > start_timeout
        return f"it is still {rank.report.stage} after {start_timeout:g} s without progress (--start-timeout)" if late else ""
    # A sound worker waits for a hanging one for up to rank_timeout.
    limits = {"API server": rank_timeout + 5, "engine": rank_timeout + 5, "worker": 2 * rank_timeout + 5}
    for process, last in (rank.heartbeats | {"API server": rank.answered}).items():
        if last is not None and now - last > limits[process]:
            return f"its {process} has not responded for {now - last:.0f} s (--rank-timeout)"
    return ""


@dataclass
class World:
    """The ranks of all hosts, and their losses since this launcher started."""

    size: int
    experts: int = 1
    """Those of one layer."""
    replicas: int = 2
    urls: set[str] = field(default_factory=set)
    """The ranks that are not known to be lost."""
    failures: int = 0
    _layers: int = 1  # until a rank has loaded the model
    _time: float = 0.0
    _coverage: Coverage | None = None

    def update(self, coverage: Coverage | None, dead: set[str]) -> None:
        """Takes the newest coverage that a rank of this host knows. If none of them is a member, only their own ends are known."""
        if coverage is not None and coverage.time < self._time:
            return
        urls = set(filter(None, coverage.urls)) if coverage else self.urls - dead
        self.failures += len(self.urls - urls)
        self.urls, self._coverage = urls, coverage
        if coverage is not None:
            self._layers, self._time = coverage.layers, coverage.time

    # A host without a member cannot tell whether the world lives, so it reports the worst.

    @property
    def active_ranks(self) -> int:
        return len(self.urls) if self._coverage else 0

    @property
    def missing_experts(self) -> int:
        return self._coverage.missing_experts if self._coverage else self._layers * self.experts

    @property
    def missing_replicas(self) -> int:
        return self._coverage.missing_replicas if self._coverage else self.missing_experts * self.replicas

    def instances(self) -> str:
        """Returns the proxy's list. It is empty while experts are missing, so that new requests get 503 at once.

        A host without a member keeps the other hosts' ranks, whose health the proxy checks itself.
        """
        if self._coverage and self.missing_experts:
            return ""
        return "".join(f"{url}?lockstep=ranks\n" for url in sorted(self.urls))

    def metrics(self) -> str:
        """Returns the metrics in Prometheus' text format."""
        rows = [
            ("ranks", "gauge", "Ranks of all hosts, active or not.", self.size),
            ("active_ranks", "gauge", "Ranks that compute experts; 0 if none is on this host.", self.active_ranks),
            ("missing_replicas", "gauge", "Replicas that the experts of all layers lack.", self.missing_replicas),
            ("missing_experts", "gauge", "Experts of all layers without a live replica.", self.missing_experts),
            ("rank_failures_total", "counter", "Ranks that were lost.", self.failures),
        ]
        return "".join(
            f"# HELP serry_vllm_{name} {about}\n# TYPE serry_vllm_{name} {kind}\nserry_vllm_{name} {value}\n"
            for name, kind, about, value in rows
        )
