"""A worker extension for vLLM, which counts the KV events that the store's connector has not handed on."""


class Probe:
    def held_events(self):
        from vllm.distributed.kv_transfer import get_kv_transfer_group

        store = get_kv_transfer_group()._connectors[-1].connector_worker
        assert store.enable_kv_events
        return len(store.kv_send_thread.kv_events)
