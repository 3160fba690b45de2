"""Where the store puts the blocks of a real vLLM that also saves those that it generates."""

import hashlib
import json
import pickle

import pytest
from conversations import Pool, converse, fetch, tokens, usable_after_a_loss
from resuming import MOONCAKE
from servers import CORES, needs_vllm, plain_server, tiny_model
from stores import BLOCK, STORE

pytestmark = [pytest.mark.long, needs_vllm, pytest.mark.usefixtures("eager_sampler")]

SEED = "0"
FLAGS = f"""--served-model-name m --enforce-eager --max-model-len 2048 --block-size {BLOCK} --max-num-seqs 8
--dtype float32 --kv-cache-memory-bytes {256 << 20}""".split()


def hashes(ids):
    """Returns vLLM's hash of each whole block."""

    def sha256(value):
        return hashlib.sha256(pickle.dumps(value, pickle.HIGHEST_PROTOCOL)).digest()

    found, digest = [], sha256(SEED)
    for end in range(BLOCK, len(ids) + 1, BLOCK):
        digest = sha256((digest, tuple(ids[end - BLOCK : end]), None))
        found.append(digest.hex())
    return found


def test_a_lost_owner_leaves_most_conversations_whole(tmp_path, monkeypatch):
    def generate(prompt, count):
        body = {"model": "m", "prompt": prompt, "max_tokens": count, "temperature": 0, "ignore_eos": True}
        answer = json.loads(fetch(f"{url}/v1/completions", body | {"return_token_ids": True}))
        return answer["choices"][0]["token_ids"]

    with Pool() as pool:
        config = {"master_server_address": pool.start(tmp_path).address, "metadata_server": "P2PHANDSHAKE"}
        config |= {"mode": "standalone-store", "protocol": "tcp"}
        config |= {"global_segment_size": 0, "local_buffer_size": "64MB"}
        (tmp_path / "mooncake.json").write_text(json.dumps(config))
        monkeypatch.setenv("MOONCAKE_CONFIG_PATH", str(tmp_path / "mooncake.json"))
        monkeypatch.setenv("PYTHONHASHSEED", SEED)
        monkeypatch.setenv("VLLM_CPU_CI_ENV", "1")
        model, flags = tiny_model(tmp_path, "llama"), [*FLAGS, "--kv-transfer-config", json.dumps(STORE)]
        url, _, _ = pool.enter_context(plain_server(tmp_path, model, flags, CORES[0], MOONCAKE))
        generate(probe := tokens("probe", 2 * BLOCK), 2)
        pool.renew(2 * 24 * 40 * pool.block_bytes(hashes(probe)[0], 1))  # they fill half of it
        chats = converse(generate, BLOCK)
        assert usable_after_a_loss([pool.owners(hashes(chat), 1) for chat in chats]) >= 0.8
