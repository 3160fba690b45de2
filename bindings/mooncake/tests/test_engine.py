"""mooncake.engine. The long tests run the same calls with Mooncake's own engine on either side, and on both."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from array import array

import engines
import numpy as np
import pytest
from engines import until
from mooncake.engine import TransferEngine

MIB = 1 << 20


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


PAIRS = [("serry", "serry"), long("serry", "mooncake"), long("mooncake", "serry"), long("mooncake", "mooncake")]


@pytest.fixture
def start(tmp_path):
    with engines.Processes(tmp_path) as processes:
        yield processes


def exchange(a, b, count=300, block=4099):
    """a writes blocks into b in reverse order, with a notification, and reads them back."""
    size = count * block
    source, back, remote = a.buffer(size, 1), a.buffer(size), b.buffer(size)
    offsets, lengths = [i * block for i in range(count)], [block] * count
    remotes = [remote + at for at in reversed(offsets)]
    assert a.batch_transfer_sync_write(b.name, [source + at for at in offsets], remotes, lengths) == 0, a.log()
    assert b.digest(remote, block) == a.digest(source + size - block, block)
    assert a.batch_transfer_sync_read(b.name, [back + at for at in offsets], remotes, lengths) == 0, a.log()
    assert a.digest(back, size) == a.digest(source, size)
    assert a.notified_write(b.name, source, remote, size, "layer 1", 'é"\n') == 0, a.log()
    assert until(b.notifications) == [("layer 1", 'é"\n')]
    assert b.digest(remote, size) == a.digest(source, size)
    assert a.send_probe(b.name) == 0


# ---- what both implementations do ----


@pytest.mark.parametrize(("initiator", "target"), PAIRS)
def test_transfers(start, initiator, target):
    a, b = start.engine(initiator), start.engine(target, "127.0.0.1:1")
    size = 8 * MIB
    local, remote = a.alloc(size, 2), b.alloc(2 * size)
    assert b.batch_register_memory([remote + size, remote], [size, size]) == 0
    assert a.get_first_buffer_address(b.name) == remote + size
    assert a.transfer_sync_write(b.name, local, remote, size) == 0, "local memory need not be registered"
    assert b.digest(remote, size) == a.digest(local, size)
    exchange(a, b)

    assert a.transfer_sync_write(b.name, local, 8, 0) == 0
    assert a.batch_transfer_sync_write(b.name, [], [], []) == 0
    assert a.batch_transfer_sync_write(b.name, (local,), (remote,), (1,), "a hint") == 0
    assert a.batch_transfer_sync_write(b.name, [local], [], [1]) == -1
    assert a.batch_transfer_async_write(b.name, [local], [], [1]) == 0
    assert a.transfer_sync_write(b.name, local, remote, -1) == "TypeError"

    def fails(code):
        if initiator == "mooncake":
            time.sleep(1.5)  # it does not connect again for a second after a failure
        return code == -1

    for address in (8, remote + size - 4, remote + 2 * size - 4, 2**64 - 4):
        assert fails(a.transfer_sync_write(b.name, local, address, 8))
    assert fails(a.transfer_sync_read(b.name, local, 8, 8))

    def outcome(batch):
        assert 0 < batch < 2**63
        return until(lambda: a.transfer_check_status(batch))

    assert outcome(a.transfer_submit_write(b.name, local, remote, 8)) == 1
    assert fails(outcome(a.transfer_submit_write(b.name, local, 8, 8)))
    batches = [a.batch_transfer_async_read(b.name, [local + at], [remote + size + at], [MIB]) for at in range(0, size, MIB)]
    assert a.get_batch_transfer_status(batches) == 0
    assert a.digest(local, size) == b.digest(remote + size, size)

    assert b.unregister_memory(remote) == 0
    assert fails(a.transfer_sync_write(b.name, local, remote, 8))
    assert b.register_memory(remote, 8) == 0
    assert a.transfer_sync_write(b.name, local, remote, 8) == 0
    assert b.unregister_memory(remote) == 0 and b.register_memory(remote, 8) == 0
    assert a.transfer_sync_write(b.name, local, remote, 8) == 0

    b.kill()
    assert a.transfer_sync_write(b.name, local, remote, 8) == -1
    assert a.send_probe(b.name) == -102


@pytest.mark.parametrize("kind", ["serry", long("mooncake")])
def test_one_engine(start, kind):
    e = start.engine(kind)
    x = e.alloc(1000, 1)
    assert [e.register_memory(x, 100), e.register_memory(x, 10), e.register_memory(x + 99, 10), e.register_memory(x + 200, 0)] == [
        0,
        -7,
        -7,
        -1,
    ]
    assert e.batch_register_memory([x + 200, x + 205], [10, 10]) == e.batch_register_memory([x + 200, x], [10, 10]) == -7
    assert [e.unregister_memory(x + 200), e.unregister_memory(x + 1), e.batch_unregister_memory([x + 200])] == [-3, -3, -3]
    assert e.batch_register_memory([], []) == e.batch_unregister_memory([]) == e.get_batch_transfer_status([]) == 0
    managed = e.allocate_managed_buffer(1000)
    assert e.write_bytes_to_buffer(x, b"ab\0c", 4) == e.write_bytes_to_buffer(x + 4, "é", 2) == 0
    assert e.transfer_sync_write(e.name, x, managed, 6) == 0
    assert e.read_bytes_from_buffer(managed, 6) == "ab\0cé".encode()
    assert e.free_managed_buffer(managed, 1000) == 0
    assert json.loads(e.get_local_topology("none"))["cpu:0"] == [[], []]
    absent = f"127.0.0.1:{engines.free_port()}"
    assert [e.transfer_sync_write(absent, x, x, 1), e.transfer_submit_write(absent, x, x, 1)] == [-1, 0]


@pytest.mark.parametrize(
    ("server", "initiator", "target"),
    [("serry",) * 3, long("serry", "mooncake", "mooncake"), long("mooncake", "serry", "serry")]
    + [long(server, *pair) for server in ("serry", "mooncake") for pair in (("serry", "mooncake"), ("mooncake", "serry"))],
)
def test_metadata_server(start, server, initiator, target):
    url = start.metadata_server(server)
    a = start.engine(initiator, "localhost:1", url, MC_METADATA_CLUSTER_ID="c")
    b = start.engine(target, "localhost:2", url, MC_METADATA_CLUSTER_ID="c")
    exchange(a, b)
    twin = start.uninitialized(MC_METADATA_CLUSTER_ID="c")
    assert twin.initialize(b.name, url, "tcp", "") == -1
    assert "another running engine has the name" in twin.log()
    b.kill()
    assert twin.initialize(b.name, url, "tcp", "") == 0, twin.log()
    twin.name = b.name
    exchange(a if initiator == "serry" else start.engine(initiator, "localhost:3", url, MC_METADATA_CLUSTER_ID="c"), twin)


@pytest.mark.long
@pytest.mark.parametrize(("initiator", "target"), [("serry", "mooncake"), ("mooncake", "serry")])
def test_first_version_of_the_data_port(start, initiator, target):
    a, b = start.engine(initiator, MC_TCP_PROTO="1"), start.engine(target)
    local, back, remote = a.buffer(MIB, 1), a.buffer(MIB), b.buffer(MIB)
    assert a.transfer_sync_write(b.name, local, remote, MIB) == 0
    until(lambda: b.digest(remote, MIB) == a.digest(local, MIB))
    assert a.transfer_sync_read(b.name, back, remote, MIB) == 0
    assert a.digest(back, MIB) == a.digest(local, MIB)


def test_arrays():
    a, b = TransferEngine(), TransferEngine()
    assert [e.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") for e in (a, b)] == [0, 0]
    name, local, remote = f"127.0.0.1:{b.get_rpc_port()}", a.allocate_managed_buffer(8), b.allocate_managed_buffer(8)
    a.write_bytes_to_buffer(local, b"abcdefgh", 8)
    sources, targets, lengths = np.array([local, local + 4], np.uint64), np.array([remote + 4, remote], np.int64), array("Q", [4, 4])
    assert a.batch_transfer_sync_write_arrays(name, sources, targets, lengths) == 0
    assert b.read_bytes_from_buffer(remote, 8) == b"efghabcd"
    assert a.batch_transfer_sync_read_arrays(name, sources[:1], targets[1:], lengths[:1]) == 0
    assert a.read_bytes_from_buffer(local, 8) == b"efghefgh"
    assert a.batch_transfer_sync_write_arrays(name, sources[:0], targets[:0], lengths[:0]) == 0
    assert a.batch_transfer_sync_write_arrays(name, sources, targets[:1], lengths) == -1
    for bad in None, [4, 4], np.array([4, 4], np.int32), np.array([4.0, 4.0]), np.full(4, 4)[::2], np.full((2, 1), 4), np.full(2, 4, ">u8"):
        with pytest.raises(TypeError):
            a.batch_transfer_sync_write_arrays(name, sources, targets, bad)


def test_ascend_falls_back_and_names_npu_memory(start):
    e = start.uninitialized()
    assert e.initialize("127.0.0.1", "P2PHANDSHAKE", "ascend", "") == 0
    assert "NPU memory is not supported" in e.log()


@pytest.mark.parametrize("kind", ["serry", pytest.param("mooncake", marks=pytest.mark.long)])
def test_pages_and_scatter(start, kind):
    a, b = start.engine(kind), start.engine(kind)
    near, far = a.buffer(16), b.buffer(16)

    def run(call):
        """Returns the result of a call, and what it has made of the local and the remote bytes."""
        assert a.write_bytes_to_buffer(near, b"abcdefghijklmnop", 16) == b.write_bytes_to_buffer(far, b"ABCDEFGHIJKLMNOP", 16) == 0
        result = a.evaluate(call.replace("PEER", repr(b.name)).replace("NEAR", str(near)).replace("FAR", str(far)))
        return result, a.read_bytes_from_buffer(near, 16).decode(), b.read_bytes_from_buffer(far, 16).decode()

    pages = "PEER, words(0, 1), words(3, 2), words([NEAR, 2, FAR, 4, 2], [NEAR + 8, 1, FAR, 1, 1]), 3, nic_hint=''"
    assert run(f"engine.batch_transfer_sync_read_pages({pages})") == (0, "MNIJefghDCklmnop", "ABCDEFGHIJKLMNOP")
    written = (0, "abcdefghijklmnop", "ABjiEFGHcdKLabOP")
    assert run(f"engine.batch_transfer_sync_write_pages({pages})") == written
    columns = "PEER, words(NEAR + 9, NEAR + 8, NEAR + 2, NEAR), words(FAR + 2, FAR + 3, FAR + 8, FAR + 12), words(1, 1, 2, 2)"
    assert run(f"engine.get_batch_transfer_status([engine.batch_transfer_async_write_arrays({columns})])") == written
    fragments = "PEER, [NEAR, NEAR + 8], [8, 2], [FAR, FAR], [16, 4], [[0, 2], [1, 0]], [[12, 8], [2, 3]], [[2, 2], [1, 1]]"
    assert run(f"int(engine.submit_scatter_write({fragments}).drain(60000))") == written
    assert run(f"int(engine.scatter_transfer_sync_read_with_ticket({fragments}).status)")[:2] == (0, "MNIJefghDCklmnop")
    assert run("int(engine.submit_scatter_read(PEER, [NEAR], [9], [FAR], [16], [[8]], [[0]], [[2]]).drain(60000))")[:2] == (-1, written[1])
    assert run("int(engine.submit_scatter_read(PEER, [], [], [], [], [], [], []).drain(60000))")[0] == 0
    assert run("engine.batch_transfer_sync_read_pages(PEER, words(0), words(0), words([NEAR, 2, FAR, 4]))")[0] == "TypeError"


def test_private_memory_and_hints(start):
    a, b = start.engine(), start.engine()
    private, near = b.alloc(16), a.buffer(16)
    assert b.register_memory(private, 16, "*", False) == 0
    assert a.transfer_sync_read(b.name, near, private, 16, "", "mlx5_0") == a.transfer_sync_write(b.name, near, private, 16, "rdma") == -1
    assert b.transfer_sync_write(a.name, private, near, 16) == b.unregister_memory(private) == 0
    assert a.log().count("ignoring transport_hint and nic_hint") == 1


def test_pages_that_would_wrap_around():
    import numpy as np
    from mooncake._scatter import expand_pages

    for page in -1, 1 << 62:
        with pytest.raises(ValueError, match="negative|beyond the address space"):
            expand_pages(np.array([page]), np.array([0]), np.array([[4096, 4, 4096, 4, 4]]))


@pytest.mark.parametrize(("initiator", "target"), PAIRS[:3])
def test_ipv6(start, initiator, target):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 loopback")
    a, b = start.engine(initiator, "[::1]", MC_USE_IPV6="1"), start.engine(target, "[::1]", MC_USE_IPV6="1")
    exchange(a, b)
    if initiator == "serry":
        assert a.send_probe(f"::1:{b.get_rpc_port()}") == 0, "vLLM writes no brackets"


# ---- what serry adds ----


@pytest.mark.parametrize("target", ["serry", long("mooncake")])
def test_peer_restarts_at_its_address(start, target):
    a, port = start.engine(), engines.free_port()
    for _ in range(2):
        b = start.engine(target, f"127.0.0.1:{port}", MC_LEGACY_RPC_PORT_BINDING="1")
        assert b.get_rpc_port() == port or target == "mooncake"
        exchange(a, b)
        b.kill()


@pytest.mark.parametrize("links", ["auto", "tcp"])
def test_large_batch_from_many_threads(start, links):
    a, b = start.engine(SERRY_LINKS=links), start.engine(SERRY_LINKS=links)
    count = 150_000
    local, remote = a.buffer(8 * count, 1), b.buffer(8 * count)
    sources, targets = (f"range({base} + t, {base + 8 * count}, 8)" for base in (local, remote))
    write = f"engine.batch_transfer_sync_write({b.name!r}, {sources}, {targets}, [2] * {count})"
    pool = "__import__('concurrent.futures').futures.ThreadPoolExecutor(4)"
    assert a.evaluate(f"list({pool}.map(lambda t: {write}, [0, 2, 4, 6]))") == [0] * 4
    assert b.digest(remote, 8 * count) == a.digest(local, 8 * count)


def test_stopped_peer_times_out_without_the_gil(start):
    a, b, c = start.engine(MC_TRANSFER_TIMEOUT="1"), start.engine(), start.engine()
    local, remote = a.buffer(8, 1), b.buffer(8)
    assert a.transfer_sync_write(b.name, local, remote, 8) == 0
    b.process.send_signal(signal.SIGSTOP)
    os.waitpid(b.process.pid, os.WUNTRACED)
    batch = a.transfer_submit_write(b.name, local, remote, 8)
    thread = f"__import__('threading').Thread(target=lambda: kept.append(engine.transfer_sync_write({b.name!r}, {local}, {remote}, 8)))"
    a.evaluate(f"{thread}.start()")
    exchange(a, c)
    assert until(lambda: a.transfer_check_status(batch)) == -2
    assert a.transfer_check_status(batch) == -1 and "there is no batch" in a.log()
    until(lambda: a.evaluate("-1 in kept"))


def test_secret(start):
    a, b = start.engine(SERRY_SECRET="hunter2"), start.engine(SERRY_SECRET="hunter2")
    exchange(a, b)
    for other in start.engine(), start.engine(SERRY_SECRET="another"):
        assert other.send_probe(b.name) != 0 and "secret" in other.log().lower()
        assert b.send_probe(other.name) != 0
    with socket.create_connection(("127.0.0.1", b.get_rpc_port()), timeout=engines.PATIENCE) as s:
        s.sendall(b"\x04\0\0\0\0\0\0\0\x01{}\n" + 64 * b" ")
        try:
            assert b"buffers" not in s.recv(4096)
        except ConnectionResetError:
            pass
    assert "hunter2" not in b.log()


@pytest.mark.long
def test_secret_excludes_mooncake(start):
    ours, theirs = start.engine(SERRY_SECRET="hunter2"), start.engine("mooncake")
    x, y = ours.buffer(8), theirs.buffer(8)
    assert theirs.transfer_sync_read(ours.name, y, x, 8) == ours.transfer_sync_read(theirs.name, x, y, 8) == -1
    assert "SERRY_SECRET" in ours.log()


def test_errors_are_explained(start):
    e = start.uninitialized(MC_TRANSFER_TIMEOUT="soon")
    closed = engines.free_port()
    assert e.register_memory(8, 8) == e.get_rpc_port() == -1
    assert e.initialize("a", f"http://me:hunter2@127.0.0.1:{closed}/metadata", "tcp", "") == -1
    assert e.initialize("a", "redis://127.0.0.1:1", "tcp", "") == -1
    assert e.initialize("127.0.0.1", "P2PHANDSHAKE", "rdma", "") == 0
    assert e.evaluate("module.TransferEngine().initialize('127.0.0.1', 'P2PHANDSHAKE', 'rdma', 'mlx5_0')") == 0
    me, x = f"127.0.0.1:{e.get_rpc_port()}", e.buffer(8)
    assert e.transfer_sync_write(me, x, x + 4, 8) == e.transfer_sync_write(me, 0, x, 8) == e.register_memory(x + 8, 2**64 - 1) == -1
    assert e.transfer_sync_write(f"127.0.0.1:{closed}", x, x, 8) == -1
    assert e.transfer_sync_write(start.metadata_server().split("/")[2], x, x, 8) == -1
    assert e.evaluate(f"os.waitstatus_to_exitcode(os.waitpid(os.fork() or os._exit(-engine.send_probe({me!r})), 0)[1])") == 1
    assert e.evaluate("'torch' in sys.modules") is False
    log = e.log()
    for reason in (
        "call initialize first",
        "MC_TRANSFER_TIMEOUT",
        "check that the server runs",
        "unsupported scheme",
        "not registered beyond the buffer of 8 bytes",
        "not a range of local memory",
        "connection refused",
        "does not speak Mooncake's protocol",
        "use spawn",
    ):
        assert reason in log
    assert log.count("protocol is not available") == 1 and "hunter2" not in log
    e.process.stdin.close()
    assert e.process.wait(engines.PATIENCE) == 0


def test_import_loads_nothing(tmp_path):
    code = "import mooncake.engine as m; m.TransferEngine(); print('libserry' in open('/proc/self/maps').read())"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60).stdout == "False\n"
    (tmp_path / "serry.py").touch()
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    done = subprocess.run([sys.executable, "-c", code], env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True, timeout=60)
    assert "ModuleNotFoundError" in done.stderr and "reinstall serry" in done.stderr


@pytest.mark.parametrize(("initiator", "target"), PAIRS[:3])
def test_bench_command(start, initiator, target):
    url = start.metadata_server()

    def bench(kind, name, *flags):
        # Mooncake's module runs its binary as a child, so it is replaced by that binary here.
        theirs = "import os, sys, mooncake; os.execv(mooncake.__path__[0] + '/transfer_engine_bench', ['bench', *sys.argv[1:]])"
        program = ["-m", "mooncake.cli_bench"] if kind == "serry" else ["-c", theirs, "--nouse_vram"]
        return start.start(
            kind, *program, f"--local_server_name={name}", "-metadata_server", url, "--protocol=tcp", "--buffer_size=1048576", *flags
        )

    served = bench(target, "localhost:1", "--mode=target")
    watcher = start.engine("serry", "localhost:3", url)
    until(lambda: watcher.get_first_buffer_address("localhost:1"))
    flags = "--segment_id=localhost:1 --operation=write --threads=2 --batch_size=4 -block_size=4096 --duration=1 --report_unit=MiB"
    run = bench(initiator, "localhost:2", *flags.split())
    output = run.process.communicate(timeout=engines.PATIENCE)[0].decode() + run.log()
    assert run.process.returncode == 0 and "Test completed" in output and "MiB/s" in output, output
    if target == "serry":
        assert b"--segment_id=localhost:1" in served.process.stdout.readline()
        served.process.terminate()
        assert served.process.wait(engines.PATIENCE) == 0
        assert bench("serry", "localhost:2", *flags.split()).process.wait(engines.PATIENCE) == 1
        assert bench("serry", "localhost:2", "--threads=0").process.wait(engines.PATIENCE) == 2


def test_metadata_server_as_an_object(start):
    from mooncake.http_metadata_server import KVBootstrapServer, KVPoll

    server = KVBootstrapServer(engines.free_port(), "127.0.0.1")
    start.callback(server.close)
    thread = server.run()
    assert server.poll() == KVPoll.Success and start.engine(name="a", metadata=f"http://127.0.0.1:{server.port}/metadata")
    with pytest.raises(RuntimeError, match="has not started"):
        KVBootstrapServer(server.port, "127.0.0.1").run()
    server.close()
    thread.join(engines.PATIENCE)
    assert server.poll() == KVPoll.Failed and not thread.is_alive() and not engines.listens(server.port)
