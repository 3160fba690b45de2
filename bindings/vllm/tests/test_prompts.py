"""Which blocks the plugin names to the store before a save. It needs no vLLM."""

from types import SimpleNamespace

from serry_vllm._resume import prompts


class Group:
    def __init__(self, name, block):
        self._block = block
        self.store_layout = SimpleNamespace(local_shard_ids=[0], key_for=lambda _, hashed: name + hashed)

    def process_tokens(self, end, hashes, start):
        for at in range(start, end, self._block):
            yield at, at + self._block, hashes[(at + self._block) // 16 - 1]


def named(saved, tokens, *groups, call="_serry_name_prompt"):
    calls = []

    class Sender:
        store, _saved_offset = SimpleNamespace(**{call: calls.append}), {"r": saved}
        coord = SimpleNamespace(lcm_block_size=max(group._block for group in groups))
        token_databases, group_participates = groups, [True] * len(groups)

        def _handle_request(self, order):
            return "saved"

    prompts.patch_sender(SimpleNamespace(KVCacheStoreSendingThread=Sender))
    order = SimpleNamespace(req_id="r", token_len_chunk=tokens, block_hashes="0123")
    assert Sender()._handle_request(order) == "saved"
    return calls


def test_a_save_names_its_parent_and_then_its_blocks():
    a, b = Group("a", 16), Group("b", 32)
    assert named(0, 40, a) == [["a0", "a1"]]
    assert named(32, 48, a) == [["a1", "a2"]]
    assert named(32, 64, a, b) == [["a0", "a1", "b1", "a2", "a3", "b3"]]
    assert named(32, 47, a) == []


def test_a_save_goes_on_without_the_call_or_after_an_error(caplog):
    assert named(32, 48, Group("a", 16), call="batch_is_exist") == [] and not caplog.text
    assert named(64, 80, Group("a", 16)) == [] and "cannot name a prompt" in caplog.text
