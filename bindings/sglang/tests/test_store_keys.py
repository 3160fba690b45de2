"""Which tags the keys of KV blocks get, and which blocks are named to the store. It needs no SGLang."""

import logging
import threading
from types import SimpleNamespace

import pytest
from serry_sglang._loaded.record import Loaded
from serry_sglang._store import prompts
from serry_sglang._store.tags import OwnCache, Tags


class Scheduler:
    def __init__(self, model="model", label="default"):
        self.weights = Loaded(label)
        self.cache = OwnCache(self.weights)
        self.tags = Tags(self.cache, model, self.weights.update)

    def update(self, label=None, flush=True):
        """SGLang flushes before an update ends."""
        self.weights.begin()
        if label:
            self.weights.relabel(label)
        if flush:
            self.cache.flushed()
        self.weights.end()
        return self.tags.use()


def test_only_equal_weights_have_equal_tags():
    a, b = Scheduler(), Scheduler()
    tags = [a.tags.use(), Scheduler("other").tags.use(), Scheduler(label="mine").tags.use()]
    assert b.tags.use() == tags[0] == a.tags.describe()
    tags += [a.update("1"), Scheduler("other").update("1")]
    assert b.update("1") == tags[3]
    tags += [a.update(), b.update()]  # nothing says that these are equal
    assert len(set(tags)) == 7 and all(tags)


def test_nothing_is_shared_between_an_update_and_the_next_flush():
    a, b, flushed = Scheduler(), Scheduler(), Scheduler()
    a.cache.use()  # it has run a batch
    old = b.tags.use()  # it has only prefetched
    tags = [old, a.update("1", flush=False), b.update("1", flush=False), flushed.update("1")]
    tags.append(a.update("2", flush=False))
    assert len(set(tags)) == 5
    assert a.update("1", flush=False) != flushed.tags.use()
    a.cache.flushed()
    assert a.tags.use() == flushed.tags.use()


def test_blocks_of_half_an_update_are_not_shared():
    a, b = Scheduler(), Scheduler()
    a.weights.begin()
    a.weights.relabel("1")
    a.cache.flushed()
    during = a.tags.use()
    a.weights.end()
    assert len({during, a.tags.use(), b.tags.use(), b.update("1")}) == 4


@pytest.mark.parametrize("label", ["default", "mine"])
def test_the_keys_of_a_users_tag_change_only_with_an_update(label):
    a = Scheduler("", label)
    a.tags.add_to_model(2)
    assert a.tags.use() == ""
    assert a.update("1") == Scheduler("", label).update("1") != ""


class Backend:
    def __init__(self, store):
        self.store, self.mem_pool_host = store, SimpleNamespace(kv_buffer=object())

    def batch_exists(self, hashes):
        return self._batch_exist([f"{page}_k" for page in hashes])


def save(store, kind="mooncake"):
    class HybridCacheController:
        storage_backend, storage_backend_type = Backend(store), kind
        backup_skip, storage_stop_event = False, threading.Event()

        def _page_backup(self, operation):
            return "saved"

    prompts.patch_controller(SimpleNamespace(HybridCacheController=HybridCacheController))
    return HybridCacheController()._page_backup(SimpleNamespace(prefix_keys=["a"], hash_value=["b"]))


@pytest.mark.parametrize("call", ["_serry_name_prompt", "batch_is_exist"])
def test_a_save_names_its_prefix_to_any_client(call):
    named = []
    store = SimpleNamespace(**{call: named.append})
    assert save(store) == save(store, "file") == "saved"
    assert named == [["a_k", "b_k"]]


@pytest.mark.parametrize(("pages", "seconds"), [(50, 0.5), (2000, 20), (6000, 60), (131072, 60)])
def test_a_shorter_prefix_is_named_again_sooner(monkeypatch, pages, seconds):
    clock = SimpleNamespace(monotonic=lambda: 0)
    monkeypatch.setattr(prompts, "time", clock)
    touches, prefix = prompts._Touches(), list(map(str, range(pages)))
    assert touches.pages_to_name(prefix, ["a"]) == [*prefix, "a"]
    clock.monotonic = lambda: 0.99 * seconds
    assert touches.pages_to_name(prefix, ["b"]) == [prefix[-1], "b"]
    clock.monotonic = lambda: 1.01 * seconds
    assert touches.pages_to_name(prefix, ["c"]) == [*prefix, "c"]


def test_a_long_prefix_is_named_at_most_once_a_minute(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0)
    monkeypatch.setattr(prompts, "time", clock)
    monkeypatch.setattr(prompts, "_SECONDS_PER_PAGE", 60)  # so that a few pages are long
    touches = prompts._Touches()

    def named(second, prefix, new):
        clock.monotonic = lambda: second
        return "".join(touches.pages_to_name(list(prefix), list(new)))

    assert named(30, "abc", "de") == "abcde"
    assert named(31, "abcde", "fg") == "efg"
    assert named(61, "abcdef", "x") == "fx"  # a branch within an earlier save
    assert named(62, "ABC", "D") == "ABCD"  # another conversation
    assert named(89, "abcdefx", "y") == "xy"
    assert named(90, "abcdefxy", "z") == "abcdefxyz"
    assert named(200, "", "n") == "n" and list(touches._times) == ["n"]


def test_a_save_goes_on_if_its_prefix_cannot_be_named(caplog):
    with caplog.at_level(logging.WARNING):
        assert save(None) == "saved"
    assert "cannot name a prompt" in caplog.text
