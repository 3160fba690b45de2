"""with_lmcache.py MASTER: one LMCache connector writes chunks, another one reads them, and its lookup client counts the hits."""

import asyncio
import sys

import torch
from lmcache.inprocess.v1.config import LMCacheEngineConfig
from lmcache.inprocess.v1.lookup_client.mooncake_lookup_client import MooncakeLookupClient
from lmcache.inprocess.v1.metadata import LMCacheMetadata
from lmcache.inprocess.v1.storage_backend.connector import CreateConnector
from lmcache.inprocess.v1.storage_backend.local_cpu_backend import LocalCPUBackend
from lmcache.inprocess.v1.token_database import ChunkedTokenDatabase
from lmcache.v1.memory_management import MemoryFormat

MASTER = sys.argv[1]
CHUNK = 32


async def exchange(with_metadata):
    """Without metadata in the values, LMCache uses the zero-copy calls."""
    extra = {"local_hostname": "127.0.0.1", "metadata_server": "P2PHANDSHAKE", "master_server_address": MASTER, "transfer_timeout": 60}
    extra |= {"global_segment_size": 64 << 20, "save_chunk_meta": with_metadata, "mooncake_prefer_local_alloc": True}
    config = LMCacheEngineConfig.from_defaults(chunk_size=CHUNK, max_local_cpu_size=0.05, extra_config=extra)
    metadata = LMCacheMetadata(f"model-{with_metadata}", 1, 1, 0, 0, torch.bfloat16, (2, 2, CHUNK, 2, 64), chunk_size=CHUNK)
    backends = [LocalCPUBackend(config, metadata, "cpu") for _ in range(2)]
    writer, reader = (CreateConnector(f"mooncakestore://{MASTER}/", asyncio.get_running_loop(), b, config, metadata) for b in backends)

    tokens = list(range(4 * CHUNK))
    keys = [key for _, _, key in ChunkedTokenDatabase(config, metadata).process_tokens(tokens)]
    chunks = [backends[0].allocate(torch.Size([2, 2, CHUNK, 128]), torch.bfloat16, MemoryFormat.KV_2LTD) for _ in range(3)]
    values = [chunk.tensor.normal_().clone() for chunk in chunks]
    assert not await reader.exists(keys[0])
    await writer.put(keys[0], chunks[0])
    await writer.batched_put(keys[1:3], chunks[1:])
    assert await reader.batched_async_contains("request", keys) == 3
    *found, missing = await reader.batched_get(keys)
    assert missing is None and all(torch.equal(chunk.tensor, value) for chunk, value in zip(found, values, strict=True))
    assert MooncakeLookupClient(config, metadata, MASTER).lookup(tokens) == 3 * CHUNK
    await reader.close()
    await writer.close()


for with_metadata in True, False:
    asyncio.run(exchange(with_metadata))
print("passed")
