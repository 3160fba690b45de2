"""Reads the limits that this host sets on the launcher's use of its CPUs and its memory."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

from ._plan import Allowance


def allowance(root: Path = Path("/")) -> Allowance:
    in_container = "KUBERNETES_SERVICE_HOST" in os.environ or any((root / name).exists() for name in (".dockerenv", "run/.containerenv"))
    return Allowance(_quota(root), in_container, whole_host=len(os.sched_getaffinity(0)) >= (os.cpu_count() or 0))


def available_memory() -> int:
    return 1024 * int(re.findall(r"MemAvailable:\s*(\d+)", Path("/proc/meminfo").read_text())[0])


def node_memory(root: Path = Path("/")) -> dict[int, int]:
    """Returns the available bytes of each NUMA node. As in vLLM, they include the caches that the kernel can drop."""
    nodes, counted = {}, r"Node \d+ (?:MemFree|Active\(file\)|Inactive\(file\)|SReclaimable): *(\d+) kB"
    for path in root.glob("sys/devices/system/node/node[0-9]*/meminfo"):
        nodes[int(path.parent.name.removeprefix("node"))] = 1024 * sum(map(int, re.findall(counted, _read(path))))
    return dict(sorted(nodes.items()))


def _quota(root: Path) -> float | None:
    """Returns the lowest CPU quota of this process's cgroup and its ancestors, in CPUs. It reads both versions of cgroups."""
    quotas = []
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, group = line.split(":", 2)
        if controllers and "cpu" not in controllers.split(","):
            continue
        # A container may see its own group at the top of the mount, although the path names it as the host does.
        for path in Path(group), *Path(group).parents:
            folder = root / "sys/fs/cgroup" / ("cpu" if controllers else "") / path.relative_to("/")
            names = ["cpu.cfs_quota_us", "cpu.cfs_period_us"] if controllers else ["cpu.max"]
            with contextlib.suppress(ValueError):  # no file, or "max"
                quota, period = map(int, " ".join(_read(folder / name) for name in names).split())
                if quota > 0:
                    quotas.append(quota / period)
    return min(quotas, default=None)


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
