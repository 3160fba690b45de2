"""with_lmcache_server.py MASTER: the storage manager of LMCache's multiprocess server, with serry as its L2 tier.

It reads commands. "write MODEL" and "read MODEL [WIDTH]" are about the same 8 chunks, and "delete MODEL" removes the last 3 from L2.
"touch MODEL" touches them, and "chat MODEL" stores them for 2 ranks in 4 turns, while the engine caches each earlier turn.
"""

import json
import sys
import time

import torch
from lmcache.v1.distributed.api import GroupedObjectKeys, MemoryLayoutDesc, ObjectKey, PrefetchTaskSpec
from lmcache.v1.distributed.config import parse_args
from lmcache.v1.distributed.key_codec import encode_storage_key
from lmcache.v1.distributed.storage_manager import StorageManager, l1_owners_of

CHUNKS = 8
ADAPTER = {
    "type": "plugin",
    "module_path": "mooncake.lmcache_adapter",
    "class_name": "StoreAdapter",
    "adapter_params": {"master_server_address": sys.argv[1], "replica_num": 2},
}


def keys_of(model: str) -> list[ObjectKey]:
    return [ObjectKey(chunk_hash=bytes([n]) * 8, model_name=f"org/{model}", kv_rank=0) for n in range(CHUNKS)]


def layout(width: int) -> MemoryLayoutDesc:
    return MemoryLayoutDesc([torch.Size([2, 2, 32, width])], [torch.bfloat16])


def content(n: int) -> torch.Tensor:
    return torch.randn(2, 2, 32, 128, generator=torch.Generator().manual_seed(n)).bfloat16()


def write(model: str) -> int:
    keys = keys_of(model)
    objects = manager.reserve_write(keys, layout(128))
    for n, key in enumerate(keys):
        objects[key].tensor.copy_(content(n))
    manager.finish_write(keys, l1_owners_of(objects))
    return len(objects)


def read(model: str, width: str = "128") -> int:
    """Returns how many chunks came from L2, after checking them."""
    keys = keys_of(model)
    manager.clear()
    handle = manager.submit_prefetch_task(PrefetchTaskSpec([GroupedObjectKeys(keys, 0, layout(int(width)))]))
    assert manager.wait_prefetch_status(handle, 120)
    result = manager.query_prefetch_status(handle)
    if found := keys[: result.l2_hit_count]:
        with manager.read_prefetched_results(found, result.l1_owners) as objects:
            assert all(torch.equal(item.tensor, content(n)) for n, item in enumerate(objects))
        manager.finish_read_prefetched(found, l1_owners=result.l1_owners)
    deadline = time.monotonic() + 60
    while adapter.report_status()["locked_key_count"]:
        assert time.monotonic() < deadline, "a lease is left"
        time.sleep(0.01)
    return len(found)


def touch(model: str) -> int:
    manager.touch_cached_keys(keys_of(model))
    return CHUNKS


def chat(model: str) -> int:
    cached = []
    for turn in range(4):
        hashes = [f"{model}, chunk {2 * turn + n}".encode() for n in range(2)]
        ranks = [[ObjectKey(chunk_hash=h, model_name=model, kv_rank=rank) for h in hashes] for rank in range(2)]
        manager.touch_cached_keys(cached)
        handle = manager.submit_prefetch_task(PrefetchTaskSpec([GroupedObjectKeys(keys, 0, layout(1)) for keys in ranks]))
        assert manager.wait_prefetch_status(handle, 120)
        for keys in ranks:
            manager.finish_write(keys, l1_owners_of(manager.reserve_write(keys, layout(1))))
            cached += keys
        deadline = time.monotonic() + 60
        while 0 in adapter._store.batch_probe_key(list(map(encode_storage_key, cached[-4:]))):
            assert time.monotonic() < deadline, "a chunk was not stored"
            time.sleep(0.01)
        manager.touch_cached_keys(cached)
    stats = [adapter._store.get_replica_desc(encode_storage_key(key)) for key in cached]
    return len({r.get_memory_descriptor().buffer_descriptor.transport_endpoint for replicas in stats for r in replicas})


def delete(model: str) -> int:
    adapter.delete(keys_of(model)[-3:])
    return 3


flags = ["--l1-size-gb=0.1", "--no-l1-use-lazy", "--eviction-policy=LRU", f"--l2-adapter={json.dumps(ADAPTER)}"]
manager = StorageManager(parse_args(flags))
((_, adapter),) = manager.l2_adapters()
for line in sys.stdin:
    verb, *arguments = line.split()
    print("result", {"write": write, "read": read, "delete": delete, "touch": touch, "chat": chat}[verb](*arguments), flush=True)
manager.close()
