"""mooncake.store: the cases that it shares with Mooncake's own module, and what it does beyond them."""

import asyncio
import contextlib
import ctypes
import mmap
import pathlib
import random
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import engines
import pytest
from engines import until
from mooncake import store as module
from mooncake._store import disks as ssds
from mooncake._store import layout, mounts
from mooncake.async_store import MooncakeDistributedStoreAsync
from mooncake.engine import TransferEngine
from mooncake.store import BufferPool, MooncakeDistributedStore, ReplicateConfig
from pools import Pool, ready, request

HERE = pathlib.Path(__file__).parent
MIB = 1 << 20


@pytest.fixture
def pool(tmp_path):
    with Pool(tmp_path) as p:
        yield p.start_master("--default_kv_lease_ttl=10m")


def config(**attributes):
    c = ReplicateConfig()
    for name, value in attributes.items():
        setattr(c, name, value)
    return c


def address(buffer):
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


def endpoints(store, key):
    return {d.get_memory_descriptor().buffer_descriptor.transport_endpoint for d in store.get_replica_desc(key) if d.is_memory_replica()}


def disks(store):
    """Returns the capacity of each disk in the pool."""
    return [s["size"] for s in store._client.control("status")[1]["segments"] if s["disk"]]


def run_cases(pool, kind, monkeypatch):
    monkeypatch.chdir(pool.folder)
    script = pool.start(kind, str(HERE / "store_script.py"), pool.address, kind, sysconfig.get_path("purelib"))
    cases = sum(" => " in line for line in (HERE / "store_cases.txt").read_text("utf-8").splitlines())
    assert script.process.communicate(timeout=300)[0].decode() == f"{cases} cases\n", script.log()[-3000:]
    assert script.process.returncode == 0


def test_cases(pool, monkeypatch):
    run_cases(pool, "serry", monkeypatch)


@pytest.mark.long
def test_cases_on_mooncake(tmp_path, monkeypatch):
    with Pool(tmp_path) as pool:
        run_cases(pool.start_mooncake_master("--default_kv_lease_ttl=10m"), "mooncake", monkeypatch)


def test_wild_pointers(pool):
    store = pool.store(16 * MIB)
    assert store.put("a", bytes(10_000)) == 0
    for wild in 0, 8, 1 << 45, 2**64 - 100:
        assert store.put_from("b", wild, 10_000) == store.get_into("a", wild, 10_000) == store.register_buffer(wild, 10_000) == -600
        assert store.batch_put_from(["b"], [wild], [10_000]) == store.batch_get_into_multi_buffers(["a"], [[wild]], [[10_000]]) == [-600]
        assert store.put_tensor_from("b", wild, 10_000) == -600 and store.get_tensor_into("a", wild, 10_000) is None
        assert store.mount_segment(wild, MIB)["ret"] == -1
    assert store.is_exist("b") == 0 and store.get("a") == bytes(10_000)


def test_calls_without_setup_fail(caplog):
    store = MooncakeDistributedStore()
    assert (store.put("a", b"x"), store.get("a"), store.is_exist("a"), store.batch_is_exist(["a"])) == (-600, b"", 0, [-600])
    assert (store.get_buffer("a"), store.remove_all(), store.get_size("a"), store.get_replica_desc("a")) == (None, -600, -600, [])
    assert "call setup first" in caplog.text
    for name in "EngramStore", "EngramStoreConfig", "MooncakeDistributedNoFRegister":
        with pytest.raises(NotImplementedError, match="serry"):
            getattr(module, name)()


def test_no_master(monkeypatch, capfd):
    monkeypatch.setenv("MC_RPC_TIMEOUT_MS", "200")
    master = f"127.0.0.1:{engines.free_port()}"
    assert MooncakeDistributedStore().setup("127.0.0.1", "", 0, 0, "tcp", "", master) == -900
    assert master in capfd.readouterr().err


def test_embedded_master():
    store = MooncakeDistributedStore()
    for _ in range(2):
        assert store.setup({"local_hostname": "localhost", "metadata_server": "P2PHANDSHAKE", "enable_embedded_master": "true"}) == 0
        assert store.get_hostname().startswith("localhost:")
        assert (store.is_exist("a"), store.put("a", b"x"), store.get("a"), store.close()) == (0, 0, b"x", 0)


def test_full_pool(pool):
    store, value = pool.store(16 * MIB), bytes(3 * MIB)
    assert [store.put(f"evictable {i}", value) for i in range(20)] == [0] * 20
    assert store.put("pinned", bytes(14 * MIB), config(with_hard_pin=True)) == 0
    assert store.put("one more", value) == -200
    assert store.get_size("pinned") == 14 * MIB


def test_threads_read_whole_values(pool):
    pool.owner()
    store = pool.store()

    def work(seed):
        rng = random.Random(seed)
        for _ in range(150):
            key, n = f"key {rng.randrange(4)}", rng.randrange(1, 100)
            assert store.upsert(key, bytes([n]) * 1000 * n) == 0
            for value in store.get(key), store.get_batch([key])[0], bytes(store.get_buffer(key)):
                assert value == value[:1] * 1000 * value[0]

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4)))


def test_close_during_calls(pool):
    store, running = pool.store(16 * MIB), threading.Event()

    def work():
        while store.upsert("a", bytes(MIB)) == 0:
            assert store.get("a") in (b"", bytes(MIB))
            running.set()

    with ThreadPoolExecutor(2) as threads:
        calls = [threads.submit(work) for _ in range(2)]
        assert running.wait(engines.PATIENCE) and store.close() == 0
        assert [call.result() for call in calls] == [None, None]


def test_tenants(pool):
    first, second = pool.store(16 * MIB), pool.store(tenant_id="other")
    assert (first.put("a", b"1"), second.put("a", b"2"), first.get("a"), second.get("a")) == (0, 0, b"1", b"2")
    assert (second.remove_all(force=True), first.get("a")) == (1, b"1")


def test_master_restart_and_owner_death(pool, monkeypatch):
    monkeypatch.setenv("SERRY_STORE_REPLICAS", "2")
    owners, store = [pool.owner(), pool.owner()], pool.store()
    values = {f"key {i}": random.Random(i).randbytes(10_000) for i in range(50)}
    assert store.put_batch(list(values), list(values.values())) == 0
    assert endpoints(store, "key 0") == {owner.name for owner in owners}
    pool.master.kill()
    until(lambda: store.health_check() == 2)
    assert (store.batch_is_exist(["key 0"]), store.is_exist("key 0"), store.put("new", b"x")) == ([-900], 0, -900)
    pool.start_master()
    until(lambda: store.health_check() == 0 and all(len(endpoints(store, key)) == 2 for key in values))
    owners[0].kill()
    assert store.get_batch(list(values)) == list(values.values())


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
@pytest.mark.long
def test_running_calls_end_with_an_outage(pool, monkeypatch, fault):
    monkeypatch.setenv("MC_RPC_TIMEOUT_MS", "3600000")
    store, out = pool.store(16 * MIB), bytearray(1)
    assert store.put("a", b"x") == 0
    calls = [lambda: store.batch_is_exist(["a"])[0], lambda: store.get_into("a", address(out), 1), lambda: store.upsert("a", b"x"),
             lambda: store.remove_by_regex("b")]  # fmt: skip
    running = threading.Barrier(len(calls) + 1)

    def repeat(call):
        running.wait()
        while (code := call()) >= 0:
            pass
        return code

    with ThreadPoolExecutor(len(calls)) as threads, contextlib.closing(store):
        codes = threads.map(repeat, calls, timeout=25)  # a client gives a stopped master up after 30 s
        running.wait()
        pool.master.process.send_signal(fault)
        assert list(codes) == [-900] * len(calls)
        if fault == signal.SIGSTOP:
            pool.master.process.send_signal(signal.SIGCONT)
            until(lambda: store.get("a") == b"x")


def test_recurring_failures_are_logged_once_a_second(pool, capfd):
    store, began = pool.store(16 * MIB), time.monotonic()
    assert {store.put_from("a", 1, 1) for _ in range(500)} == {-600}
    assert 1 <= capfd.readouterr().err.count("a call failed") <= 1 + time.monotonic() - began


def test_ssd_limit(pool, monkeypatch, caplog):
    keywords = {"enable_ssd_offload": True, "ssd_offload_path": str(pool.folder / "ssd")}
    monkeypatch.setenv("MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES", "1GB")
    monkeypatch.setenv("MOONCAKE_OFFLOAD_BUCKET_MAX_TOTAL_SIZE", str(64 * MIB))
    assert disks(pool.store(MIB, **keywords)) == [64 * MIB]
    monkeypatch.setenv("MOONCAKE_OFFLOAD_BUCKET_MAX_PHYSICAL_BYTES", "much")
    assert MooncakeDistributedStore().setup("127.0.0.1", "", MIB, 0, "tcp", "", pool.address, **keywords) == -600
    assert "MOONCAKE_OFFLOAD_BUCKET_MAX_PHYSICAL_BYTES: 'much' is not a size" in caplog.text


def test_reserved_huge_pages(pool, monkeypatch, caplog):
    monkeypatch.setenv("MC_STORE_USE_HUGEPAGE", "1")
    monkeypatch.setenv("MC_STORE_HUGEPAGE_SIZE", "8GB")  # no kernel has those
    assert pool.store(MIB).put("a", b"x") == 0 and "ignoring MC_STORE_USE_HUGEPAGE" in caplog.text
    monkeypatch.delenv("MC_STORE_HUGEPAGE_SIZE")
    if re.search(r"HugePages_Free: +[01]\n", pathlib.Path("/proc/meminfo").read_text()):
        monkeypatch.setattr(mounts, "_MAP_HUGETLB", 0)
    store = pool.store(3 * MIB)
    (memory,) = store._mounts._mapped.values()
    assert store.put("b", b"in huge pages", config(preferred_segment=store.get_hostname())) == 0 and memory.find(b"in huge pages") >= 0


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is missing")
def test_standby_master_takes_over(tmp_path):
    etcd, peer = (f"127.0.0.1:{engines.free_port()}" for _ in range(2))
    flags = f"--listen-client-urls=http://{etcd} --advertise-client-urls=http://{etcd} --listen-peer-urls=http://{peer}".split()
    ha = "--port=0", "--enable_ha", f"--etcd_endpoints={etcd}"
    with Pool(tmp_path) as pool:
        pool.callback(pool.enter_context(subprocess.Popen(["etcd", f"--data-dir={tmp_path}/etcd", *flags], stderr=subprocess.DEVNULL)).kill)
        until(lambda: engines.listens(int(etcd.partition(":")[2])))
        pool.address, leader = f"etcd://{etcd};{etcd}", pool.start_master(*ha).master
        owner, store = pool.owner(), MooncakeDistributedStore()
        pool.callback(store.close)
        assert store.setup_dummy(0, 0, owner.address) == store.put("a", b"value") == 0
        pool.start_master(*ha)
        leader.kill()
        until(lambda: store.get("a") == b"value")


def test_get_session_outlives_an_upsert(pool):
    store, out = pool.store(16 * MIB), bytearray(3)
    assert (store.put("a", b"old"), store.batch_get_session_start(["a"]), store.upsert("a", b"new")) == (0, [0], 0)
    assert store.batch_get_into_multi_buffer_ranges(["a"], [[address(out)]], [[3]], [[0]]) == [3] and out == b"old"
    assert store.batch_get_session_start(["a"]) == [0]
    assert store.batch_get_into_multi_buffer_ranges(["a"], [[address(out)]], [[3]], [[0]]) == [3] and out == b"new"


def test_probe_takes_no_lease(pool):
    store = pool.store(16 * MIB)
    assert store.put_batch(["a", "b", "c", "d", "e"], [b"x"] * 5) == 0
    assert (store.batch_probe_key(["a", "no"]), store.probe_key("a"), store.probe_key("no")) == ([1, 0], 1, 0)
    assert store.batch_probe_key(["a", "b", "c", "d", "e", "no"], "LastHitOnly", 2) == [1, 1, 1, 1, 1, 0]
    assert store.batch_remove(["a", "b", "c", "d", "e"]) == [0, 0, -706, -706, 0]
    assert store.batch_probe_key(["a"], "LastHitOnly", 2) == [-600]
    with pytest.raises(ValueError, match="LastHitOnly"):
        store.batch_probe_key(["a"], "other")


def test_dummy_clients(pool):
    pool.owner()
    owner = pool.owner("--tenant_id=team")
    first, second = MooncakeDistributedStore(), MooncakeDistributedStore()
    assert first.setup_dummy(16 * MIB, 16 * MIB, owner.address) == 0
    at = first.alloc_from_mem_pool(100)
    assert [first.register_buffer(at, 100), first.register_buffer(at + 8, 8), first.register_buffer(at, 101)] == [0, 0, -600]
    assert first.unregister_buffer(at) == 0
    ctypes.memmove(at, b"value", 5)
    assert first.batch_put_from(list("abcdefgh"), [at] * 8, [5] * 8) == [0] * 8
    assert (first.get_hostname(), first.close()) == (owner.name, 0)
    assert second.setup_dummy(16 * MIB, 16 * MIB, owner.address) == 0
    pool.callback(second.close)
    assert second.get("a") == b"value" and {name for key in "abcdefgh" for name in endpoints(second, key)} == {owner.name}
    assert pool.store().is_exist("a") == 0
    for wrong in f"127.0.0.1:{engines.free_port()}", "nonsense":
        assert first.setup_dummy(MIB, MIB, wrong) == -1


def test_shared_engine(pool):
    engine, out = TransferEngine(), bytearray(5)
    assert engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0
    name = f"127.0.0.1:{engine.get_rpc_port()}"
    store = pool.store(16 * MIB, engine=engine.get_engine())
    assert store.get_hostname() == name and store.register_buffer(address(out), 5) == 0
    assert pool.store().put("a", b"value") == 0 and endpoints(store, "a") == {name}
    assert store.get_into("a", address(out), 5) == 5 and out == b"value"
    assert store.close() == engine.register_memory(address(out), 5) == engine.send_probe(name) == 0


def test_grace_period_keeps_the_objects(pool):
    store = pool.store()
    segments = store.allocate_and_mount_segment(16 * MIB)["segment_ids"]
    assert store.put("a", b"value") == 0
    owner = pool.owner()
    assert store.unmount_and_free_segment(segments, grace_period_seconds=60) == 0
    assert store.get("a") == b"value"
    until(lambda: endpoints(store, "a") == {owner.name})


def test_ssd_survives_a_restart(pool, monkeypatch):
    monkeypatch.setenv("MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES", "256MB")
    keywords = {"enable_ssd_offload": True, "ssd_offload_path": str(pool.folder / "ssd")}
    ranks, value = [pool.store(16 * MIB, **keywords) for _ in range(2)], random.Random(1).randbytes(MIB)
    assert ranks[0].put("a", value) == 0
    until(lambda: any(d.is_local_disk_replica() for d in ranks[0].get_replica_desc("a")))
    assert [rank.close() for rank in ranks] == [0, 0]
    ranks = [pool.store(16 * MIB, **keywords) for _ in range(2)]
    assert ranks[0].get("a") == value and ranks[0].get_offload_rpc_read_count() > 0
    assert [rank.unmount_local_disk_segment() for rank in ranks] == [0, 0]
    until(lambda: not any(d.is_local_disk_replica() for d in ranks[0].get_replica_desc("a")))


def test_several_ssds_and_prefetch(tmp_path, monkeypatch):
    monkeypatch.setenv("MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES", "128MB")
    paths, options = f"{tmp_path}/a, {tmp_path}/b,{tmp_path}/a/", module.ExistOptions()
    options.prefetch_to_memory = True
    with Pool(tmp_path) as pool:
        store = pool.start_master("--promotion_on_hit=false").store(MIB, enable_ssd_offload=True, ssd_offload_path=paths)
        assert disks(store) == [64 * MIB] * 2 and store.put_batch(list("abc"), [b"x"] * 3) == 0 and store.close() == 0
        store = pool.store(MIB, enable_ssd_offload=True, ssd_offload_path=paths)
        assert store.is_exist("c") == store.is_exist("a", options=options) == 1 and store.batch_is_exist(["b", "no"], options) == [1, 0]
        until(lambda: endpoints(store, "a") and endpoints(store, "b"))
        assert not endpoints(store, "c") and store.get_batch(["a", "b"]) == [b"x"] * 2 and store.get_offload_rpc_read_count() == 0


def test_an_ssd_that_the_master_does_not_know(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES", "128MB")
    old, new = tmp_path / "old", tmp_path / "new"
    with Pool(tmp_path) as first, Pool(tmp_path) as second:
        store = first.start_master().store(MIB, enable_ssd_offload=True, ssd_offload_path=str(old))
        assert store.put("a", b"value") == store.close() == 0
        files = {path: path.read_bytes() for path in old.glob("*/*")}
        store = second.start_master().store(MIB, enable_ssd_offload=True, ssd_offload_path=f"{old},{new}")
        until(lambda: sorted(disks(store)) == [0, 64 * MIB])  # the one that is left out is listed without a size
        assert (store.is_exist("a"), store.put("b", b"x"), store.close()) == (0, 0, 0)
        assert re.search(f"starting without an SSD.*{old}/serry-0.*delete the directory", capfd.readouterr().err)
        assert files and files == {path: path.read_bytes() for path in old.glob("*/*")}
        assert first.store(enable_ssd_offload=True, ssd_offload_path=str(old)).get("a") == b"value"


def test_ranges_from_a_snapshot(pool):
    store, out = pool.store(MIB), bytearray(3)
    assert store.put("a", b"value") == store.register_buffer(address(out), 3) == 0
    snapshot = store.prepare_get_into_ranges_snapshot(["a"])
    assert store.get_into_ranges_from_snapshot(snapshot, [address(out)], [["a"]], [[[0]]], [[[1]]], [[[3]]]) == [[[3]]] and out == b"alu"


FORKS = """
import os, sys
from mooncake.store import MooncakeDistributedStore

store = MooncakeDistributedStore()
options = {"enable_ssd_offload": True, "ssd_offload_path": sys.argv[2]}
options |= {"enable_client_http_server": True, "client_http_port": int(sys.argv[3])}
assert store.setup("127.0.0.1", "P2PHANDSHAKE", 16 << 20, 0, "tcp", "", sys.argv[1], **options) == 0
if os.fork() == 0:
    store.close()
    print(flush=True)
sys.stdin.read()
os._exit(0)
"""


def test_a_forked_child_holds_neither_the_ssd_nor_the_port(pool, monkeypatch):
    monkeypatch.setenv("MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES", "64MB")
    root, port = str(pool.folder / "ssd"), engines.free_port()

    def first_free():
        directory, lock = ssds.claim_directory(root)
        ssds.release_directory(lock)
        return directory.name

    for script in FORKS, FORKS.replace("    store.close()\n", ""):
        command = [sys.executable, "-c", script, pool.address, root, str(port)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as p:
            assert p.stdout.readline() == b"\n"
            assert first_free() == "serry-1" and request(port, "GET", "/health")[0] == 200
            p.kill()
            p.wait()
            assert first_free() == "serry-0" and not engines.listens(port)


def test_freed_buffers_that_are_still_registered(pool):
    pool.owner()
    for store in pool.store(), pool.store(16 * MIB):
        memory, good = mmap.mmap(-1, MIB, flags=mmap.MAP_PRIVATE), bytearray(5)
        at = address(memory)
        assert store.put("a", b"value") == 0 and store.register_buffer(at, MIB) == 0
        # Unlike unmapping, this keeps other mappings from taking the address.
        assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(at), ctypes.c_size_t(MIB), 0) == 0
        assert (store.get_into("a", at, MIB), store.put_from("b", at, MIB), store.is_exist("b")) == (-600, -600, 0)
        assert store.batch_get_into(["a", "a"], [at, address(good)], [5, 5]) == [-600, 5] and good == b"value"


def test_a_protected_buffer_between_two_good_ones(pool):
    store, memory = pool.store(16 * MIB), mmap.mmap(-1, 3 * mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
    pages = [address(memory) + i * mmap.PAGESIZE for i in range(3)]
    assert store.put("a", b"value") == 0
    assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(pages[1]), ctypes.c_size_t(mmap.PAGESIZE), mmap.PROT_READ) == 0
    assert store.batch_get_into(["a"] * 3, pages, [5] * 3) == [5, -600, 5]


def test_gets_into_one_scratch_buffer(pool):
    pool.owner()
    store, size = pool.store(), 3 * MIB
    values = [random.Random(i).randbytes(size) for i in range(4)]
    assert store.put_batch(list("abcd"), values) == 0
    scratch, wanted = bytearray(size + 100), bytearray(size)
    at = address(scratch)
    assert store.batch_get_into(list("abcd"), [at, address(wanted), at, at + 100], [size] * 4) == [size] * 4 and wanted == values[1]
    assert store.batch_get_into_multi_buffers(["c"], [[at, address(wanted), at]], [[MIB] * 3]) == [size]
    assert wanted[:MIB] == values[2][MIB : 2 * MIB]


def test_batches_of_unusual_keys(pool):
    store = pool.store(16 * MIB)
    for key in "a\0b", "é", b"\xff":
        assert store.put(key, b"x") == 0
        assert store.batch_is_exist(["a", key, "", "b"]) == store.batch_probe_key(("a", key, "", "b")) == [0, 1, 0, 0]
        assert store.batch_remove([key, "a"], True) == [0, -704]


def test_lookups_with_repeats(pool):
    store, names = pool.store(16 * MIB), ["a", "é", b"b", "", "no"]
    assert store.put_batch(names[:3], [b"x"] * 3) == 0
    for choices in names, [*names, bytearray(b"a")], [f"other {i}" for i in range(3000)] + ["a"]:
        keys = random.Random(1).choices(choices, k=5000)
        assert store.batch_is_exist(keys) == store.batch_probe_key(keys) == [key in (*names[:3], b"a") for key in keys]
    assert store.batch_remove(["a"] * 2000, True) == [0] + [-704] * 1999


def test_with_soft_pin():
    pinned = config(with_soft_pin=True)
    assert (pinned.with_soft_pin, pinned.soft_pin_action) == (True, module.SoftPinAction.ENABLE)
    pinned.with_soft_pin = False
    assert str(pinned) == str(ReplicateConfig()) and not pinned.with_soft_pin


def test_http_server(pool):
    port = engines.free_port()
    store = pool.store(16 * MIB, enable_client_http_server=True, client_http_port=port)
    assert store.put("a", b"value") == 0
    assert request(port, "GET", "/health") == (200, {"status": "healthy", "code": 0})
    assert b"\nmooncake_transfer_write_bytes 5\n" in request(port, "GET", "/metrics")[1]
    assert request(port, "GET", "/metrics/summary")[0] == 200 and request(port, "GET", "/other")[0] == 404
    pool.store(enable_client_http_server=True, client_http_port=port)  # a port that is taken does not fail the setup
    assert store.close() == 0 and not engines.listens(port)


def test_async_store(pool):
    store = pool.store(16 * MIB, MooncakeDistributedStoreAsync)

    async def calls():
        await asyncio.gather(*(store.async_put(key, key.encode()) for key in "ab"))
        return await store.async_get_batch(["a", "b"]), await store.async_remove("a", force=True)

    assert asyncio.run(calls()) == ([b"a", b"b"], 0)
    assert not hasattr(store, "async_nothing")


def test_buffer_pool_waits_and_reuses(pool):
    buffers = BufferPool(pool.store(), max_bytes=16 * MIB)
    first = buffers.acquire(9 * MIB)
    at = first.ptr
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(buffers.acquire, 10 * MIB)
        first.release()
        assert waiting.result().ptr == at and at % (8 * MIB) == 0
    del waiting
    assert all([buffers.acquire(MIB, block=False) for _ in range(16)])  # they displace the idle buffer
    buffers.close()


def test_forked_child_is_refused(pool):
    code = f"""if True:
        import os, mooncake.store as m
        s = m.MooncakeDistributedStore()
        assert s.setup("127.0.0.1", "", 1 << 24, 0, "tcp", "", "{pool.address}") == 0 == s.put("a", b"x")
        if os.fork() == 0:
            raise SystemExit((s.put("b", b"x"), s.get("a"), s.batch_is_exist(["a"]), s.remove_all()) != (-1, b"", [-1], -1))
        assert os.wait()[1] == 0 and s.get("a") == b"x"
    """
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=engines.PATIENCE)
    assert done.returncode == 0 and "use spawn" in done.stderr, done.stderr


def test_damaged_tensor_headers():
    rng = random.Random(1)
    header = layout.Header(0, (2, 3), (4, 3), [layout.Axis("pp", 1, 2, stage=3), layout.Axis("tp", 1, 2, 0)])
    manifest = layout.Manifest(0, (4, 3), 0, 2)
    for good, decode in (header, lambda data: layout.Header.decode(data, layout.HEADER_SIZE + 24)), (manifest, layout.Manifest.decode):
        assert decode(good.encode()) == good
        for _ in range(5000):
            data = bytearray(good.encode())
            for _ in range(rng.randrange(1, 4)):
                data[rng.randrange(len(data))] = rng.choice([0, 1, 8, 127, 128, 255])
            try:
                decoded = decode(bytes(data[: rng.choice([len(data), len(data), rng.randrange(len(data))])]))
            except ValueError:
                continue
            assert decode(decoded.encode()) == decoded


def test_cxl_is_contributed_once(pool, tmp_path):
    device = tmp_path / "dax"
    device.write_bytes(bytes(16 * MIB))
    cxl = {"MC_CXL_DEV_PATH": str(device), "MC_CXL_DEV_SIZE": str(8 * MIB)}
    first, second = (pool.owner("--protocol=cxl", **cxl) for _ in range(2))
    assert "contributes no memory" in second.log() and "protocol is not available" not in first.log()
    store = pool.store()
    assert store.put("key", b"in the device") == 0 and b"in the device" in device.read_bytes()
    assert [d.get_memory_descriptor().buffer_descriptor.transport_endpoint for d in store.get_replica_desc("key")] == [first.name]
    assert store.put("large", bytes(7 * MIB)) == -200
    assert MooncakeDistributedStore().setup("127.0.0.1", "P2PHANDSHAKE", MIB, 0, "cxl", "", pool.address) == -600


def test_nof_replicas(pool, tmp_path):
    device = tmp_path / "namespace"
    device.write_bytes(bytes(8 * MIB))
    serve = ["store", "serve", f"--master={pool.address}", "--memory=0", f"--disk={device}", "--format", "--json"]
    assert ready(pool.start("serry", "-m", "serry", *serve))["disk"] > 4 * MIB
    store = pool.store(16 * MIB)
    assert store.put("key", b"on the device", config(replica_num=0, nof_replica_num=1)) == 0
    until(lambda: b"on the device" in device.read_bytes())
    assert store.put("large", bytes(8 * MIB), config(nof_replica_num=1)) == -200


def test_ssds_as_sglang_passes_them(tmp_path, monkeypatch):
    monkeypatch.setenv("MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES", "192MB")
    (tmp_path / "dead").touch()
    pathlib.Path(paths := f"{tmp_path}/a,{tmp_path}/dead/c,{tmp_path}/b/rank_0").mkdir(parents=True)
    with Pool(tmp_path) as pool:
        store = pool.start_master().store(MIB, enable_ssd_offload=True, ssd_offload_path=paths)
        until(lambda: len(disks(store)) == 3)
        shown = {s["path"]: "error" in s for s in store._client.control("status")[1]["segments"] if s["disk"]}
    assert shown == {f"{tmp_path}/a/serry-0": False, f"{tmp_path}/b/rank_0/serry-0": False, f"{tmp_path}/dead/c/serry-0": True}
