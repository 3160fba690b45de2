"""A vLLM plugin for CPUs that routes tokens between ranks with serry.ep, and the command ``serry-vllm``."""


def register() -> None:
    """Replaces vLLM's layer of routed experts. vLLM calls this in each of its processes; on other platforms it does nothing."""
    from vllm.platforms import current_platform

    if current_platform.is_cpu():
        from . import _experts, _state  # noqa: F401

        if (settings := _state.Settings.inherited()) is not None:
            from . import _worker

            _worker.install(settings)
