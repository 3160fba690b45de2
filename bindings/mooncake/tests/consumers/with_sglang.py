"""with_sglang.py MASTER CLIENT: one SGLang storage object writes pages of its host KV pool, and another one reads them.

The reader is a dummy client of the mooncake_client at CLIENT, with its pool in MooncakeHostMemAllocator's memory.
"""

import sys

import torch
from sglang.srt.mem_cache.device_pool_info import KVBufferLayout, KVBuffers, MHABufferInfo
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.mem_cache.storage.mooncake_store.mooncake_store import MooncakeStore

MASTER, CLIENT = sys.argv[1:]
LAYERS, TOKENS, PAGE, HEADS, WIDTH = 2, 256, 16, 2, 64


def storage(layout, allocator, **extra):
    k, v = (tuple(torch.zeros(TOKENS, HEADS, WIDTH) for _ in range(LAYERS)) for _ in range(2))
    k_table, v_table = (torch.tensor([t.data_ptr() for t in layers], dtype=torch.uint64) for layers in (k, v))
    buffers = KVBuffers(k=k, v=v, k_data_ptrs=k_table, v_data_ptrs=v_table, layout=KVBufferLayout.NHD)
    info = MHABufferInfo(
        buffers=buffers, page_size=PAGE, head_num=HEADS, head_dim=WIDTH, v_head_dim=WIDTH, dtype=torch.float32, device=torch.device("cpu")
    )
    pool = MHATokenToKVPoolHost(
        info, 2, 0, PAGE, layout, pin_memory=False, allocator_type=allocator, device_capacity_tokens=TOKENS, start_layer=0, end_layer=LAYERS
    )
    extra |= {"local_hostname": "127.0.0.1", "protocol": "tcp"}
    config = HiCacheStorageConfig(0, 1, 0, 1, 0, 1, False, False, True, f"org/{layout}", extra_config=extra)
    backend = MooncakeStore(config, pool)
    backend.register_mem_pool_host(pool)
    return backend, pool


def pages(pool, first, count):
    return torch.stack([pool.get_data_page(PAGE * n) for n in range(first, first + count)])


for layout in "page_first", "page_first_direct":
    writer, source = storage(layout, "default", master_server_address=MASTER, global_segment_size=64 << 20, enable_group_semantics=True)
    reader, target = storage(layout, "mooncake", client_server_address=CLIENT, standalone_storage=True)
    source.kv_buffer.normal_()
    keys = [f"page{n}" for n in range(4)]
    assert reader.batch_exists(keys) == 0
    for _ in range(2):
        assert writer.batch_set_v1(keys[:3], torch.arange(3 * PAGE)) == [True] * 3
    assert reader.batch_exists(keys) == 3
    assert reader.batch_get_v1(keys, torch.arange(5 * PAGE, 9 * PAGE)) == [True, True, True, False]
    assert torch.equal(pages(target, 5, 3), pages(source, 0, 3))
    assert reader.batch_set_v1(keys[3:], torch.arange(5 * PAGE, 6 * PAGE)) == [True]
    assert writer.batch_get_v1(keys[3:], torch.arange(9 * PAGE, 10 * PAGE)) == [True]
    assert torch.equal(pages(source, 9, 1), pages(source, 0, 1))
    writer.clear()
    writer.close()
    reader.close()
print("passed")
