"""Places the ranks of a host on its NUMA nodes.

vLLM's worker binds its memory to the node of the first CPU on which it may run. So a rank that is confined to the
CPUs of one node has its memory there, and ranks that are not confined must have that binding turned off.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from ._plan import GIB, Allowance, Cores, Need, Refused, divide_cores, divide_groups


class CPU(NamedTuple):
    number: int
    core: int
    node: int


@dataclass(frozen=True)
class Host:
    """What the ranks may use."""

    cpus: Sequence[CPU]
    available: int
    """Bytes of memory."""
    nodes: Mapping[int, int]
    """The available bytes of each NUMA node whose memory the ranks may use."""
    allowance: Allowance


@dataclass(frozen=True)
class Layout:
    """Where the ranks run. The lists are by local rank."""

    cores: list[str]
    """VLLM_CPU_OMP_THREADS_BIND."""
    threads: int
    """Those of a rank that is not pinned."""
    cache_bytes: int
    nodes: list[int] = field(default_factory=list)
    """Empty unless the ranks are confined to nodes."""
    affinity: list[list[int]] = field(default_factory=list)
    """The CPUs of those nodes."""
    unbound: bool = False
    """vLLM must not bind the ranks' memory."""
    warnings: list[str] = field(default_factory=list)


def lay_out(host: Host, ranks: int, need: Need, named: Sequence[Collection[int]] = (), nobind: bool = False) -> Layout:
    """Keeps each rank within one node if all fit that way. The ranks must fit the host.

    named has the CPUs in the user's VLLM_CPU_OMP_THREADS_BIND: one list for all ranks, or one for each.
    nobind is whether that variable says so.
    """
    if len(named) not in (0, 1, ranks):
        lists = f"VLLM_CPU_OMP_THREADS_BIND has {len(named)} lists of cores"
        raise Refused(f"{lists}, but --ranks is {ranks}: give one for each rank")
    own_lists, allowance = named if len(named) > 1 else (), Allowance() if named else host.allowance
    cores = _cores_by_node(cpu for cpu in host.cpus if len(named) != 1 or cpu.number in named[0])
    everything = [core for some in cores.values() for core in some]
    if not everything:
        raise Refused("VLLM_CPU_OMP_THREADS_BIND names no CPU on which this process may run")
    has_choice = len(host.nodes) > 1

    homes: list[int] = []
    if has_choice and not nobind:
        room = {node: available // need.least for node, available in host.nodes.items()}
        homes = _homes_of_lists(host, own_lists, room) if own_lists else _choose_homes(host, cores, ranks, room)
    counts, warnings = Counter(homes), []
    if own_lists:
        lists_of_ranks, threads = [",".join(map(str, cpus)) for cpus in own_lists], 1
    elif homes:
        lists_of_ranks, threads = divide_groups([(cores[node], counts[node]) for node in cores], allowance)
        warnings = _idle_cores(ranks, threads, divide_cores(everything, ranks, allowance)[1], len(cores))
    else:
        lists_of_ranks, threads = divide_cores(everything, ranks, allowance)
    if nobind:
        lists_of_ranks = ["nobind"] * ranks
    elif has_choice and not homes:
        warnings = [_misfit(host, ranks, need, bool(own_lists))]

    memory = min([host.available // ranks, *(host.nodes[node] // count for node, count in counts.items())])
    affinity = [[cpu.number for cpu in host.cpus if cpu.node == node] for node in homes]
    return Layout(lists_of_ranks, threads, need.cache(memory), homes, affinity, has_choice and not homes, warnings)


def _cores_by_node(cpus: Iterable[CPU]) -> dict[int, Cores]:
    """Returns the CPUs of each physical core, in the order of the nodes."""
    nodes: dict[int, dict[int, list[int]]] = defaultdict(lambda: defaultdict(list))
    for cpu in sorted(cpus, key=lambda cpu: (cpu.node, cpu.core, cpu.number)):
        nodes[cpu.node][cpu.core].append(cpu.number)
    return {node: list(cores.values()) for node, cores in nodes.items()}


def _choose_homes(host: Host, cores: Mapping[int, Cores], ranks: int, room: Mapping[int, int]) -> list[int]:
    """Returns the ranks' nodes in ascending order, or none if they do not fit. room is in ranks.

    Each rank in turn takes the node that leaves it the most cores, and among those the most memory.
    """
    counts = Counter[int]()

    def share(node: int) -> tuple[float, float]:
        return len(cores[node]) / (counts[node] + 1), host.nodes[node] / (counts[node] + 1)

    for _ in range(ranks):
        candidates = [node for node in cores if counts[node] < room.get(node, 0)]
        if not candidates:
            return []
        counts[max(candidates, key=share)] += 1
    return sorted(counts.elements())


def _homes_of_lists(host: Host, lists: Sequence[Collection[int]], room: Mapping[int, int]) -> list[int]:
    """Returns the node of each list of CPUs, or none if a list spans nodes or a node lacks the room."""
    node_of = {cpu.number: cpu.node for cpu in host.cpus}
    spans = [{node_of.get(cpu, -1) for cpu in cpus} for cpus in lists]
    if any(len(span) != 1 for span in spans):
        return []
    homes = [min(span) for span in spans]
    return homes if all(count <= room.get(node, 0) for node, count in Counter(homes).items()) else []


def _idle_cores(ranks: int, threads: int, unconfined: int, nodes: int) -> list[str]:
    """Returns a warning if the boundaries of the nodes cost each rank cores that another number of ranks would use."""
    if threads >= unconfined or ranks % nodes == 0:
        return []
    cost = f"each rank stays within one NUMA node, and so has {threads} threads instead of {unconfined}"
    return [f"{cost}: make --ranks a multiple of the {nodes} nodes"]


def _misfit(host: Host, ranks: int, need: Need, has_lists: bool) -> str:
    sizes = ", ".join(f"{available / GIB:.1f}" for available in host.nodes.values())
    where = " on the cores in VLLM_CPU_OMP_THREADS_BIND" if has_lists else ""
    fit = f"{ranks} ranks of {need.least / GIB:.1f} GiB fit this host, but not each within one NUMA node{where}"
    return f"{fit} (the nodes have {sizes} GiB available), so their memory is left unbound"
