"""How the experts, the cores and the memory are divided between the ranks."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass

GIB = 1 << 30

#: What a rank needs beside its weights and its KV cache: three Python processes with torch, and activations.
RANK_OVERHEAD = 2 * GIB

_LEAST_CACHE = GIB // 8

#: The longest time between rounds while no rank has tokens, or experts are missing. A request can wait for so long.
PAUSE = 0.1

#: A start whose loads keep making progress may take so many times --start-timeout.
LONGEST_START = 10


class Refused(Exception):
    """The server cannot start. The text says why, and what to do."""


class WrongArguments(Refused):
    """vLLM or the proxy cannot parse its arguments."""


@dataclass(frozen=True)
class Shares:
    """The experts that each rank reads from the checkpoint. It needs no communication, so that a replacement can load alone."""

    hosts: int
    ranks_per_host: int
    replicas: int

    @property
    def ranks(self) -> int:
        return self.hosts * self.ranks_per_host

    def holders(self, expert: int) -> list[int]:
        """Returns the ranks that load an expert. They are neighbors on a ring in which the hosts take turns."""
        positions = ((expert + replica) % self.ranks for replica in range(self.replicas))
        return [p % self.hosts * self.ranks_per_host + p // self.hosts for p in positions]

    def of(self, rank: int, experts: int) -> list[int]:
        return [e for e in range(experts) if rank in self.holders(e)]

    def slots(self, experts: int) -> int:
        """Returns for how many experts a rank has room: enough to restore all replicas after a loss, and one more to move them."""
        loaded = max(len(self.of(rank, experts)) for rank in range(self.ranks))
        return min(experts, max(loaded, math.ceil(self.replicas * experts / (self.ranks - 1))) + 1)


@dataclass(frozen=True)
class Allowance:
    """What limits the ranks' use of the CPUs on which they may run."""

    quota: float | None = None
    """The cgroup's, in CPUs."""
    in_container: bool = False
    whole_host: bool = True
    """They may run on all CPUs of the host."""

    def is_exclusive(self, cpus: int) -> bool:
        """Returns whether the ranks have their CPUs alone. For a container, the sign is a cpuset of its own that matches its quota."""
        if self.in_container:
            return not self.whole_host and self.quota == cpus
        return self.quota is None or self.quota >= cpus


def divide_cores(cores: Sequence[Sequence[int]], ranks: int, allowance: Allowance) -> tuple[list[str], int]:
    """Returns VLLM_CPU_OMP_THREADS_BIND for each rank, and how many threads each has.

    cores has the CPUs of each physical core, in the order of the NUMA nodes. All ranks get equally many, because they run in lockstep.
    """
    everything = [cpu for core in cores for cpu in core]
    if allowance.is_exclusive(len(everything)):
        for cpus in [core[-1] for core in cores], everything:
            if each := len(cpus) // ranks:
                return [",".join(map(str, cpus[rank * each :][:each])) for rank in range(ranks)], each
    return ["nobind"] * ranks, max(1, int(min(len(cores), allowance.quota or math.inf)) // ranks)


def element_bytes(dtype: str, converted: int) -> float:
    """Returns the bytes in memory of an element of a safetensors type. Unquantized ones are converted to the model's type."""
    bits = re.search(r"\d+", dtype)
    return converted if dtype in ("F64", "F32", "F16", "BF16") else int(bits[0]) / 8 if bits else 1


def cache_bytes(available: int, ranks: int, weights: int, wanted: int | None) -> int:
    """Returns the size of each rank's KV cache: by default half of its spare memory. It raises Refused if the ranks do not fit."""
    need = RANK_OVERHEAD + weights + (wanted or _LEAST_CACHE)
    if need * ranks > available:
        parts = f"{weights / GIB:.1f} GiB of weights, " if weights else ""
        parts += f"{wanted / GIB:.1f} GiB of KV cache, " if wanted else ""
        raise Refused(
            f"{ranks} ranks need at least {need * ranks / GIB:.1f} GiB of memory ({parts}{RANK_OVERHEAD / GIB:.0f} GiB for vLLM itself,"
            f" for each), but this host has {available / GIB:.1f} GiB available: use fewer --ranks{' or less KV cache' * bool(wanted)}"
        )
    return wanted or max(_LEAST_CACHE, (available // ranks - RANK_OVERHEAD - weights) // 2)
