"""Whether the ranks of serry-vllm serve fit a host, and where they run on its recorded NUMA nodes."""

import re
from collections import Counter

import pytest
from installs import ROOT
from serry_vllm import _host
from serry_vllm._numa import CPU, Host, lay_out
from serry_vllm._plan import GIB, Allowance, Need, Refused, Shares, check_memory, divide_cores, weight_bytes

RECORDINGS = ROOT / "device/topo/testdata"
ALONE, CONTAINER = Allowance(), Allowance(in_container=True)
SMALL = Need(GIB)


def recorded_cpus(name):
    """Returns the online CPUs of a recording. A file name with {a,b} stands for several."""
    files = {}
    for path, text in re.findall(r"^-- (.*) --\n(.*)", (RECORDINGS / f"{name}.txtar").read_text(), re.M):
        before, numbers, after = re.fullmatch(r"(.*?)(?:\{(.*)\}(.*))?", path).groups("")
        files |= {before + number + after: text for number in numbers.split(",")}

    def masks(pattern):
        matches = ((re.fullmatch(pattern, path), text) for path, text in files.items())
        return {int(match[1]): int(text.replace(",", ""), 16) for match, text in matches if match}

    nodes, siblings = masks(r"node/node(\d+)/cpumap"), masks(r"cpu/cpu(\d+)/topology/thread_siblings")
    return [
        CPU(cpu, core=mask, node=next((node for node in nodes if nodes[node] >> cpu & 1), 0))
        for cpu, mask in sorted(siblings.items())
        if files.get(f"cpu/cpu{cpu}/online") != "0"
    ]


def host(name, gib=64, allowance=ALONE):
    """The recordings have no memory, so gib gives that of all nodes, or of each."""
    cpus = recorded_cpus(name)
    nodes = sorted({cpu.node for cpu in cpus})
    sizes = [size * GIB for size in (gib if isinstance(gib, list) else [gib] * len(nodes))]
    return Host(cpus, sum(sizes), dict(zip(nodes, sizes, strict=True)), allowance)


def deepseek_r1():
    """Returns the headers of the FP8 checkpoint, from the model's dimensions. Layer 61 predicts a further token."""
    hidden, heads, tensors = 7168, 128, {}

    def linear(name, rows, columns):
        tensors[f"{name}.weight"] = {"dtype": "F8_E4M3", "shape": [rows, columns]}
        tensors[f"{name}.weight_scale_inv"] = {"dtype": "F32", "shape": [-(-rows // 128), -(-columns // 128)]}

    def mlp(name, inner):
        linear(f"{name}.gate_proj", inner, hidden)
        linear(f"{name}.up_proj", inner, hidden)
        linear(f"{name}.down_proj", hidden, inner)

    for name in "embed_tokens", "lm_head", "61.embed_tokens", "61.shared_head.head":
        tensors[name] = {"dtype": "BF16", "shape": [129280, hidden]}
    for layer in range(62):
        linear(f"{layer}.q_a_proj", 1536, hidden)
        linear(f"{layer}.q_b_proj", heads * (128 + 64), 1536)
        linear(f"{layer}.kv_a_proj_with_mqa", 512 + 64, hidden)
        linear(f"{layer}.kv_b_proj", heads * (128 + 128), 512)
        linear(f"{layer}.o_proj", hidden, heads * 128)
        if layer < 3:
            mlp(f"{layer}.mlp", 18432)
            continue
        tensors[f"{layer}.mlp.gate"] = {"dtype": "BF16", "shape": [256, hidden]}
        for name in "shared_experts", *(f"experts.{expert}" for expert in range(256)):
            mlp(f"{layer}.mlp.{name}", 2048)
    return tensors


def test_deepseek_r1_fits_1536_gib_with_one_replica():
    tensors = deepseek_r1()
    assert weight_bytes(tensors, 256, 256, 2) == pytest.approx(688e9, rel=0.01)
    one, two = (weight_bytes(tensors, 256, Shares(1, 6, replicas).slots(256), 2) for replicas in (1, 2))
    with pytest.raises(Refused, match="1536.0 GiB available: use --replicas 1, which needs") as refusal:
        check_memory(1536 * GIB, 6, Need(two), one)
    print(refusal.value)
    with pytest.raises(Refused, match="available: use fewer --ranks$"):
        check_memory(768 * GIB, 6, Need(two), one)

    cpus = [CPU(number, number, number // 40) for number in range(240)]
    for nodes in dict.fromkeys(range(6), 256 * GIB), dict.fromkeys(range(6), 230 * GIB):  # idle, and a tenth in use
        check_memory(sum(nodes.values()), 6, Need(one), one)
        layout = lay_out(Host(cpus, sum(nodes.values()), nodes, ALONE), 6, Need(one))
        assert (layout.nodes, layout.threads, layout.warnings) == ([0, 1, 2, 3, 4, 5], 40, [])
        assert layout.cache_bytes > 32 * GIB


@pytest.mark.parametrize("ranks", [2, 3, 6, 7, 32])
def test_one_replica_has_room_for_one_loss(ranks):
    shares = Shares(1, ranks, 1)
    assert sorted(expert for rank in range(ranks) for expert in shares.of(rank, 256)) == list(range(256))
    assert 256 <= shares.slots(256) * (ranks - 1) < 256 + 2 * ranks


@pytest.mark.parametrize("allowance", [ALONE, CONTAINER, Allowance(6.5, in_container=True)])
@pytest.mark.parametrize("name", ["xeon-smt", "xeon-16-llcs", "amd-sparse"])
def test_each_rank_stays_within_a_node(name, allowance):
    machine = host(name, allowance=allowance)
    node_of = {cpu.number: cpu.node for cpu in machine.cpus}
    for ranks in range(1, 25):
        layout = lay_out(machine, ranks, SMALL)
        counts, pinned = Counter(layout.nodes), []
        assert len(layout.nodes) == ranks and not layout.unbound
        assert max(counts.values()) == -(-ranks // len(machine.nodes))
        for node, affinity, cores in zip(layout.nodes, layout.affinity, layout.cores, strict=True):
            assert affinity == [cpu for cpu in node_of if node_of[cpu] == node]
            assert counts[node] * (SMALL.least + layout.cache_bytes) <= machine.nodes[node]
            assert (cores == "nobind") == allowance.in_container
            if cores != "nobind":
                cpus = list(map(int, cores.split(",")))
                assert len(cpus) == layout.threads and set(cpus) <= set(affinity)
                pinned += cpus
        assert len(set(pinned)) == len(pinned)
        assert layout.threads * ranks <= max(ranks, allowance.quota or len(node_of))


def test_three_ranks_on_two_sockets():
    layout = lay_out(host("xeon-smt"), 3, SMALL)
    assert (layout.nodes, layout.cores) == ([0, 0, 1], ["16,17,18,19", "20,21,22,23", "24,25,26,27"])
    assert "4 threads instead of 5: make --ranks a multiple of the 2 nodes" in layout.warnings[0]
    assert lay_out(host("xeon-smt", allowance=CONTAINER), 3, SMALL).threads == 4
    assert not lay_out(host("xeon-smt"), 4, SMALL).warnings


def test_nodes_without_room_get_no_rank():
    assert lay_out(host("xeon-16-llcs", [64, 0, 64, 2]), 4, SMALL).nodes == [0, 0, 2, 2]
    assert lay_out(host("xeon-smt", [40, 64]), 3, Need(20 * GIB)).nodes == [0, 1, 1]
    assert lay_out(host("amd-sparse", [8, 8, 8, 9, 8, 8, 8, 9]), 2, SMALL).nodes == [33, 73]


@pytest.mark.parametrize("allowance", [ALONE, CONTAINER])
def test_ranks_that_fit_only_the_host_are_unbound(allowance):
    machine = host("xeon-smt", allowance=allowance)
    for need in Need(36 * GIB), Need(GIB, wanted_cache=35 * GIB):
        check_memory(machine.available, 3, need)
        layout = lay_out(machine, 3, need)
        assert layout.unbound and not layout.affinity and layout.threads == 5
        (warning,) = layout.warnings
        assert "not each within one NUMA node (the nodes have 64.0, 64.0 GiB available)" in warning


@pytest.mark.parametrize("name", ["epyc-kvm", "xeon-no-l3", "xeon-offline", "arm-no-caches"])
def test_one_node_needs_no_placement(name):
    layout = lay_out(host(name), 2, SMALL)
    assert not any([layout.nodes, layout.affinity, layout.unbound, layout.warnings])
    assert layout.threads == len({cpu.core for cpu in recorded_cpus(name)}) // 2


def test_a_cpuset_within_one_of_several_nodes():
    machine = host("xeon-smt")
    machine = Host([cpu for cpu in machine.cpus if cpu.node == 1], machine.available, machine.nodes, ALONE)
    layout = lay_out(machine, 2, SMALL)
    assert layout.nodes == [1, 1] and layout.cores == divide_cores([[cpu] for cpu in range(24, 32)], 2, ALONE)[0]
    assert lay_out(machine, 2, Need(40 * GIB)).unbound


def test_cores_that_the_user_names():
    machine = host("xeon-smt", allowance=CONTAINER)
    layout = lay_out(machine, 2, SMALL, [range(6, 10)])
    assert (layout.cores, layout.nodes) == (["6,7", "8,9"], [0, 1])
    layout = lay_out(machine, 2, SMALL, [[8, 9], [0]])
    assert (layout.cores, layout.nodes) == (["8,9", "0"], [1, 0])
    for lists, need in ([[7, 8], [0]], SMALL), ([[0], [1]], Need(40 * GIB)):
        layout = lay_out(machine, 2, need, lists)
        assert layout.unbound and "VLLM_CPU_OMP_THREADS_BIND" in layout.warnings[0]
    layout = lay_out(host("xeon-smt"), 2, SMALL, nobind=True)
    assert (layout.cores, layout.affinity, layout.unbound, layout.warnings) == (["nobind"] * 2, [], True, [])
    with pytest.raises(Refused, match="has 2 lists of cores, but --ranks is 3"):
        lay_out(machine, 3, SMALL, [[0], [1]])
    with pytest.raises(Refused, match="names no CPU"):
        lay_out(machine, 3, SMALL, [[99]])


def test_node_memory(tmp_path):
    assert _host.node_memory(tmp_path) == {}
    fields = {"MemTotal": 99, "MemFree": 1, "Active(anon)": 50, "Active(file)": 2, "Inactive(file)": 4, "SReclaimable": 8}
    for node in 33, 2:
        path = tmp_path / f"sys/devices/system/node/node{node}/meminfo"
        path.parent.mkdir(parents=True)
        path.write_text("".join(f"Node {node} {name}:   {size * node} kB\n" for name, size in fields.items()))
    assert _host.node_memory(tmp_path) == {2: 30 * 1024, 33: 495 * 1024}
