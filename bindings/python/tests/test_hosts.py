"""Ranks on two hosts, which are network namespaces joined by a veth pair, and jobs that share a rendezvous.

No test names an interface. Each host resolves its own name to loopback, as Debian does.
"""

import contextlib
import ctypes
import itertools
import os
import pathlib
import shutil
import signal
import socket
import subprocess
import sys
import time
from datetime import timedelta

import pytest
import ranks
import torch_versions

pytestmark = pytest.mark.serry

PORT = 29500
TIMEOUT = timedelta(seconds=60)
RANKS = {"group": False, "timeout": 240}  # the first test also waits for torch to be imported
CLONE_NEWNS, CLONE_NEWUTS, CLONE_NEWNET = 0x20000, 0x4000000, 0x40000000
DEFAULTS = dict.fromkeys(["SERRY_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "MASTER_ADDR"], "") | {
    "SERRY_FR_DIR": "off",
    "SERRY_HEARTBEAT_LIMIT": "10s",  # only so that a loaded machine evicts nobody
}
SERRY = shutil.which("serry", path=os.pathsep.join([os.path.dirname(sys.executable), os.environ.get("PATH", "")]))


class Hosts:
    """Hosts node0, node1 and so on, on a veth pair or a bridge. Each lasts as long as a process that sleeps in its namespaces."""

    def __init__(self, family, folder, count):
        self.ips = [f"10.77.0.{i + 1}" if family == "ipv4" else f"fd77::{i + 1}" for i in range(count)]
        self.prefix = "/24" if family == "ipv4" else "/64 nodad"
        self.folder, self.processes, self.pids = folder, [], []

    def create(self):
        for i in range(len(self.ips)):
            names = self.folder / f"hosts{i}"
            others = "".join(f"{ip} node{j}\n" for j, ip in enumerate(self.ips) if j != i)
            names.write_text(f"127.0.0.1 localhost\n127.0.1.1 node{i}\n{others}")
            script = f'hostname node{i} && mount --bind "$0" /etc/hosts && ip link set lo up && echo up && read -r _'
            holder = subprocess.Popen(
                ["unshare", "--net", "--uts", "--mount", "sh", "-c", script, names], stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            self.processes.append(holder)
            self.pids.append(holder.pid)
            if holder.stdout.readline() != b"up\n":
                pytest.skip("cannot create network namespaces here")
        if len(self.ips) == 2:
            self.ip(0, f"link add eth0 type veth peer name eth0 netns {self.pids[1]}")
        else:
            self.ip(0, "link add eth0 type bridge")
            for i, pid in enumerate(self.pids[1:]):
                self.ip(0, f"link add port{i} up master eth0 type veth peer name eth0 netns {pid}")
        for i in range(len(self.ips)):
            self.ip(i, f"address add dev eth0 {self.ips[i]}{self.prefix}")
            self.ip(i, "link set eth0 up")

    def command(self, i, *args):
        return ["nsenter", f"--target={self.pids[i]}", "--net", "--uts", "--mount", *map(str, args)]

    def ip(self, i, words):
        subprocess.run(self.command(i, "ip", *words.split()), check=True, timeout=60)

    def start(self, i, *args):
        with (self.folder / "log").open("ab") as log:
            p = subprocess.Popen(self.command(i, *args), stdout=log, stderr=log, env=os.environ | DEFAULTS)
        self.processes.append(p)
        return p

    def log(self):
        return (self.folder / "log").read_text(errors="replace")[-8000:]

    def close(self):
        for p in reversed(self.processes):
            p.terminate()  # launchers end their ranks
            p.communicate(timeout=60)


@contextlib.contextmanager
def created(family, folder, count):
    if os.geteuid() != 0 or not all(map(shutil.which, ["ip", "unshare", "nsenter"])):
        pytest.skip("network namespaces need root, iproute2 and util-linux")
    made = Hosts(family, folder, count)
    try:
        made.create()
        yield made
    finally:
        made.close()


@pytest.fixture
def hosts(family, tmp_path):
    with created(family, tmp_path, 2) as made:
        yield made


def enter(pid):
    """Moves this process to a host."""
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.unshare(0x200) == 0  # CLONE_FS, which a change of the mount namespace requires
    for kind, flag in ("net", CLONE_NEWNET), ("uts", CLONE_NEWUTS), ("mnt", CLONE_NEWNS):
        with pathlib.Path(f"/proc/{pid}/ns/{kind}").open() as ns:
            assert libc.setns(ns.fileno(), flag) == 0, os.strerror(ctypes.get_errno())


def url_host(ip):
    return f"[{ip}]" if ":" in ip else ip


def init(how, rank, size, ips, folder):
    import torch.distributed as dist

    given = {"rank": rank, "world_size": size, "timeout": TIMEOUT}
    if how in ("env", "name", "serry"):
        os.environ.update(MASTER_ADDR="node0" if how == "name" else ips[0], MASTER_PORT=str(PORT))
        given["init_method"] = "serry://" if how == "serry" else "env://"
    elif how == "store":  # the host that serves it knows it by another address than the other host does
        store = dist.TCPStore(ips[0] if rank == 2 else "localhost", PORT, size, is_master=rank == 0, timeout=TIMEOUT)
        given["store"] = dist.PrefixStore("job", store)
    else:
        given["init_method"] = f"tcp://{url_host(ips[0])}:{PORT}" if how == "tcp" else f"file://{folder}/store"
    dist.init_process_group("serry", **given)


def total(value):
    import torch
    import torch.distributed as dist

    t = torch.tensor([value])
    dist.all_reduce(t)
    return t.item()


def last_total(value):
    """Leaves the world afterwards. A rank that just exits counts as lost, which may fail the others' last operation."""
    import torch.distributed as dist

    result = total(value)
    dist.destroy_process_group()
    return result


def three_ranks(rank, how, pids, ips, folder, victim):
    """Ranks 0 and 1 are on node0, rank 2 is on node1."""
    import serry

    enter(pids[rank // 2])
    init(how, rank, 3, ips, folder)
    before = total(1 << rank)
    (folder / f"summed{rank}").touch()
    if rank == victim:
        wait_for(lambda: len(list(folder.glob("summed*"))) == 3)
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(serry.RankLost):
        total(0)
    return before, last_total(1 << rank)


def wait_for(condition, explain=str):
    deadline = time.monotonic() + 240
    while not condition():
        assert time.monotonic() < deadline, explain()
        time.sleep(0.02)


def matrix(kinds, quick):
    """Each kind over IPv4 and IPv6. Only the cases in quick run without -m long."""
    cases = itertools.product(kinds, ["ipv4", "ipv6"])
    return [pytest.param(*case, marks=() if case in quick else pytest.mark.long) for case in cases]


@pytest.mark.parametrize(
    ("how", "family"), matrix(["env", "name", "tcp", "file", "store", "serry"], [("name", "ipv4"), ("file", "ipv6"), ("tcp", "ipv6")])
)
def test_two_hosts_and_a_kill(how, hosts):
    victim = 1  # its neighbour reports the death to the other host
    got = ranks.run(three_ranks, 3, how, hosts.pids, hosts.ips, hosts.folder, victim, dead=[victim], env=DEFAULTS, **RANKS)
    assert got == [(7, 5), None, (7, 5)]


@pytest.mark.long
@pytest.mark.parametrize("family", ["ipv4", "ipv6"])
@pytest.mark.parametrize("victim", [0, 2])
def test_kill_of_the_store_or_of_a_whole_host(victim, hosts):
    got = ranks.run(three_ranks, 3, "env", hosts.pids, hosts.ips, hosts.folder, victim, dead=[victim], env=DEFAULTS, **RANKS)
    assert got == [None if rank == victim else (7, 7 - (1 << victim)) for rank in range(3)]


def on_loopback(rank, pids, ips, folder):
    enter(pids[rank])
    with pytest.raises(Exception, match=r"listens on loopback.*SERRY_SOCKET_IFNAME"):
        init("file", rank, 2, ips, folder)


@pytest.mark.parametrize("family", ["ipv4"])
def test_loopback_by_request_is_an_error_on_two_hosts(hosts):
    ranks.run(on_loopback, 2, hosts.pids, hosts.ips, hosts.folder, env=DEFAULTS | {"GLOO_SOCKET_IFNAME": "lo"}, **RANKS)


def listening():
    """The local addresses of the listening TCP sockets in this network namespace."""
    found = set()
    for family, table in (socket.AF_INET, "tcp"), (socket.AF_INET6, "tcp6"):
        for row in pathlib.Path("/proc/thread-self/net", table).read_text().splitlines()[1:]:
            _, local, _, state, *_ = row.split()
            raw = bytes.fromhex(local.partition(":")[0])
            if state == "0A":
                found.add(socket.inet_ntop(family, b"".join(raw[i : i + 4][::-1] for i in range(0, len(raw), 4))))
    return found


def one_host(rank, pids, ips, folder):
    enter(pids[0])
    init("file", rank, 2, ips, folder)
    found = listening()
    last_total(0)
    return found


@pytest.mark.parametrize("family", ["ipv4"])
def test_one_host_stays_on_loopback(hosts):
    assert ranks.run(one_host, 2, hosts.pids, hosts.ips, hosts.folder, env=DEFAULTS, **RANKS) == [{"127.0.0.1"}] * 2


def mooncake_rank(rank, pids, ips, own, folder):
    import torch.distributed as dist
    from mooncake import pg

    enter(pids[rank // 2])
    pg.set_host_ip(own[rank // 2])
    dist.init_process_group("mooncake-cpu", init_method=f"tcp://{url_host(ips[0])}:{PORT}", rank=rank, world_size=3, timeout=TIMEOUT)
    found, before = listening(), total(1 << rank)
    (folder / f"summed{rank}").touch()
    if rank == 1:
        wait_for(lambda: len(list(folder.glob("summed*"))) == 3)
        os.kill(os.getpid(), signal.SIGKILL)
    return own[rank // 2] in found, before, last_total(1 << rank)


@pytest.mark.parametrize("family", ["ipv4", pytest.param("ipv6", marks=pytest.mark.long)])
def test_mooncake_listens_on_the_host_ip(hosts):
    pytest.importorskip("mooncake")
    own = [ip.replace("77", "78") for ip in hosts.ips]  # not on the route to the store
    for i in 0, 1:
        hosts.ip(i, f"address add dev eth0 {own[i]}{hosts.prefix}")
    got = ranks.run(mooncake_rank, 3, hosts.pids, hosts.ips, own, hosts.folder, dead=[1], env=DEFAULTS, **RANKS)
    assert got == [(True, 7, 5), None, (True, 7, 5)]


WORKER = """
import os, pathlib, signal, sys, time, torch, torch.distributed as dist, serry
folder = pathlib.Path(sys.argv[1])
dist.init_process_group("serry")
first = not (folder / "killed").exists()
t = torch.ones(1)
dist.all_reduce(t)
(folder / f"summed{dist.get_rank()}").touch()
if first and dist.get_rank() == 1:
    while not (folder / "summed0").exists():
        time.sleep(0.02)
    (folder / "killed").touch()
    os.kill(os.getpid(), signal.SIGKILL)
if first:
    time.sleep(600)  # until its agent restarts it, which does not count as a restart there
(folder / f"done{dist.get_rank()}").write_text(f"{t.item()} {os.environ['TORCHELASTIC_RESTART_COUNT']}")
dist.destroy_process_group()
"""


@pytest.mark.long
@pytest.mark.parametrize("family", ["ipv4", "ipv6"])
def test_torchrun_with_two_agents(hosts):
    """After a kill the agents disagree on the restart count, and still form one new world."""
    script = hosts.folder / "worker.py"
    script.write_text(WORKER)
    flags = f"--nnodes 2 --nproc-per-node 1 --max-restarts 1 --rdzv-backend c10d --rdzv-id job --rdzv-endpoint node0:{PORT}".split()
    agents = [hosts.start(i, sys.executable, "-m", "torch.distributed.run", *flags, script, hosts.folder) for i in (0, 1)]
    wait_for(lambda: all(a.poll() is not None for a in agents), hosts.log)
    assert [a.returncode for a in agents] == [0, 0], hosts.log()
    assert [(hosts.folder / f"done{rank}").read_text() for rank in (0, 1)] == ["2.0 0", "2.0 1"]


REPLACED = """
import os, pathlib, signal, sys, time, torch, torch.distributed as dist, serry
dist.init_process_group("serry", pg_options=serry.Options(on_failure="continue"))
back = "SERRY_REJOIN" in os.environ
while True:
    t = torch.tensor([1, int(back)])
    dist.all_reduce(t)
    if t.tolist() == [4, 1]:
        break
    if dist.get_rank() == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    serry.boundary()
    time.sleep(0.05)
dist.destroy_process_group()
"""


@pytest.mark.long
@pytest.mark.skipif(not SERRY, reason="the serry command is not installed")
@pytest.mark.parametrize("family", ["ipv4", "ipv6"])
def test_serry_run_replaces_a_rank(hosts):
    """node0 knows the rendezvous by a name that resolves to loopback there."""
    script = hosts.folder / "worker.py"
    script.write_text(REPLACED)
    flags = f"run --nnodes 2 --nproc-per-node 2 --max-restarts 1 --rdzv node0:{PORT}".split()
    launchers = [hosts.start(i, SERRY, *flags, "--node-rank", i, sys.executable, script, hosts.folder) for i in (0, 1)]
    wait_for(lambda: all(p.poll() is not None for p in launchers), hosts.log)
    assert [p.returncode for p in launchers] == [0, 0], hosts.log()


def serve_store(port=0):
    import torch.distributed as dist

    return dist.TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False, timeout=TIMEOUT)


def client_of(store):
    return DEFAULTS | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}


def join_job(rank):
    import torch.distributed as dist

    dist.init_process_group("serry", init_method="serry://", rank=rank, world_size=2, timeout=TIMEOUT)


def job_rank(rank, value):
    join_job(rank)
    return last_total(value)


def registered(store):
    return sum("/rank/" in key for key in store.list_keys())


@torch_versions.needs_list_keys
def test_two_jobs_on_one_store_do_not_mix():
    store = serve_store()
    with ranks.Ranks(job_rank, 0, env=client_of(store), **RANKS) as jobs:
        jobs.add(job_rank, 0, 1, TORCHELASTIC_RUN_ID="a")
        jobs.add(job_rank, 1, 100, TORCHELASTIC_RUN_ID="b")
        jobs.until(lambda: registered(store) == 2)  # together they would be a complete world
        jobs.add(job_rank, 1, 1, TORCHELASTIC_RUN_ID="a")
        jobs.add(job_rank, 0, 100, TORCHELASTIC_RUN_ID="b")
        assert jobs.results() == [2, 200, 2, 200]


def stays(rank, folder):
    join_job(rank)
    total(0)
    (folder / f"joined{rank}").touch()
    wait_for((folder / "end").exists)


def test_each_torchrun_round_is_a_new_world(tmp_path):
    store = serve_store()
    with ranks.Ranks(stays, 2, tmp_path, env=client_of(store) | {"TORCHELASTIC_RESTART_COUNT": "0"}, **RANKS) as job:
        job.until(lambda: len(list(tmp_path.glob("joined*"))) == 2)
        job.signal(0, signal.SIGSTOP)  # like a host that no longer answers
        job.signal(1)
        job.add(job_rank, 0, 1)
        job.add(job_rank, 1, 2, TORCHELASTIC_RESTART_COUNT="1")
        assert job.results(dead=[0, 1]) == [None, None, 3, 3]


@torch_versions.needs_list_keys
def test_ranks_register_with_a_restarted_store(tmp_path):
    store = serve_store()
    port = store.port
    with ranks.Ranks(stays, 2, tmp_path, env=client_of(store), **RANKS) as job:
        job.until(lambda: len(list(tmp_path.glob("joined*"))) == 2)
        before = {key for key in store.list_keys() if "/rank/" in key}
        del store
        store = serve_store(port)
        job.until(lambda: registered(store) == 2)
        assert before <= set(store.list_keys())
        (tmp_path / "end").touch()
        job.results()


def foreign_rank(rank, variables):
    import torch.distributed as dist

    del os.environ["RANK"], os.environ["WORLD_SIZE"]
    os.environ.update(zip(variables, [str(rank), "2"], strict=True))
    dist.init_process_group("serry", init_method="serry://", timeout=TIMEOUT)
    return dist.get_rank(), last_total(1)


@pytest.mark.parametrize("variables", [("SLURM_PROCID", "SLURM_NTASKS"), ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE")])
def test_rank_variables_of_other_launchers(variables):
    store = serve_store()
    env = DEFAULTS | {"SERRY_RENDEZVOUS": f"torch://127.0.0.1:{store.port}"}
    assert ranks.run(foreign_rank, 2, variables, env=env, **RANKS) == [(0, 2), (1, 2)]


GROWS = """
import time, torch, torch.distributed as dist, serry
serry.join()
while True:
    serry.boundary()
    dist.all_reduce(count := torch.ones(1))
    if count.item() == 2:
        break
    time.sleep(0.05)
dist.destroy_process_group()
"""


@pytest.mark.skipif(not SERRY, reason="the serry command is not installed")
@pytest.mark.parametrize("family", ["ipv4"])
def test_a_job_of_one_host_grows_to_another(hosts):
    script = hosts.folder / "grows.py"
    script.write_text(GROWS)
    flags = f"--nnodes 1:3 --rdzv node0:{PORT}".split()
    launchers = [hosts.start(i, SERRY, "run", *flags, "--node-rank", i, "--", sys.executable, script) for i in (1, 0)]
    wait_for(lambda: all(launcher.poll() is not None for launcher in launchers), hosts.log)
    assert [launcher.returncode for launcher in launchers] == [0, 0], hosts.log()
