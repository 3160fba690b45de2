"""How the experts, the cores and the memory are divided between the ranks."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

GIB = 1 << 30

#: What a rank needs beside its weights and its KV cache: three Python processes with torch, and activations.
RANK_OVERHEAD = 2 * GIB

_LEAST_CACHE = GIB // 8

#: The longest time between rounds while no rank has tokens, or experts are missing. A request can wait for so long.
PAUSE = 0.1

#: A start whose loads keep making progress may take so many times --start-timeout.
LONGEST_START = 10

Cores = Sequence[Sequence[int]]
"""The CPUs of each physical core."""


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


def divide_cores(cores: Cores, ranks: int, allowance: Allowance) -> tuple[list[str], int]:
    """Returns VLLM_CPU_OMP_THREADS_BIND for each rank, and how many threads each has.

    cores is in the order of the NUMA nodes. All ranks get equally many, because they run in lockstep.
    """
    return divide_groups([(cores, ranks)], allowance)


def divide_groups(groups: Sequence[tuple[Cores, int]], allowance: Allowance) -> tuple[list[str], int]:
    """Is divide_cores for groups of cores, each with the number of ranks that stay within it."""
    used, ranks = [(cores, count) for cores, count in groups if count], sum(count for _, count in groups)
    if allowance.is_exclusive(sum(len(core) for cores, _ in groups for core in cores)):
        for siblings in slice(-1, None), slice(None):  # one CPU of each core, or else all
            pools = [([cpu for core in cores for cpu in core[siblings]], count) for cores, count in used]
            if each := min(len(cpus) // count for cpus, count in pools):
                lists = [cpus[rank * each :][:each] for cpus, count in pools for rank in range(count)]
                return [",".join(map(str, cpus)) for cpus in lists], each
    each = min(len(cores) // count for cores, count in used)
    return ["nobind"] * ranks, max(1, min(each, int(allowance.quota) // ranks) if allowance.quota else each)


def element_bytes(dtype: str, converted: int) -> float:
    """Returns the bytes in memory of an element of a safetensors type. Unquantized ones are converted to the model's type."""
    bits = re.search(r"\d+", dtype)
    return converted if dtype in ("F64", "F32", "F16", "BF16") else int(bits[0]) / 8 if bits else 1


def weight_bytes(tensors: Mapping[str, Mapping[str, Any]], experts: int, slots: int, converted: int) -> int:
    """Estimates a rank's weights from the headers of a safetensors checkpoint. converted is as for element_bytes."""
    total = 0.0
    for name, tensor in tensors.items():
        shape, dtype = tensor.get("shape", [0]), tensor.get("dtype", "F32")
        routed = ".experts." in name or (len(shape) >= 3 and shape[0] == experts)
        total += math.prod(shape) * element_bytes(dtype, converted) * (slots / experts if routed else 1)
    return int(total)


@dataclass(frozen=True)
class Need:
    """The memory of one rank, in bytes."""

    weights: int
    wanted_cache: int | None = None
    """The KV cache that the user has asked for."""

    @property
    def least(self) -> int:
        return RANK_OVERHEAD + self.weights + (self.wanted_cache or _LEAST_CACHE)

    def cache(self, memory: int) -> int:
        """Returns the KV cache of a rank that has so much memory: by default half of what is spare."""
        return self.wanted_cache or max(_LEAST_CACHE, (memory - RANK_OVERHEAD - self.weights) // 2)


def check_memory(available: int, ranks: int, need: Need, one_replica: int | None = None) -> None:
    """Raises Refused if the ranks do not fit the host. one_replica is a rank's weights with --replicas 1."""
    if need.least * ranks <= available:
        return
    parts = f"{need.weights / GIB:.1f} GiB of weights, " if need.weights else ""
    parts += f"{need.wanted_cache / GIB:.1f} GiB of KV cache, " if need.wanted_cache else ""
    parts += f"{RANK_OVERHEAD / GIB:.0f} GiB for vLLM itself"
    advice = "use fewer --ranks or less KV cache" if need.wanted_cache else "use fewer --ranks"
    if one_replica is not None and (less := replace(need, weights=one_replica).least * ranks) <= available:
        advice = f"use --replicas 1, which needs {less / GIB:.1f} GiB, but pauses after a loss to read experts again"
    raise Refused(
        f"{ranks} ranks need at least {need.least * ranks / GIB:.1f} GiB of memory ({parts}, for each),"
        f" but this host has {available / GIB:.1f} GiB available: {advice}"
    )
