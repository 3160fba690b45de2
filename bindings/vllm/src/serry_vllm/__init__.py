"""A vLLM plugin for CPUs that routes tokens between ranks with serry.ep, a weight-transfer backend, and the command ``serry-vllm``."""

import contextlib


def register() -> None:
    """Adds the weight-transfer backend, and on CPUs replaces the layer of routed experts. vLLM calls this in each of its processes."""
    from vllm.platforms import current_platform

    with contextlib.suppress(ImportError):  # a vLLM without weight transfer
        from . import _engine  # noqa: F401

    if current_platform.is_cpu():
        from . import _experts, _state  # noqa: F401

        if (settings := _state.Settings.inherited()) is not None:
            from . import _process

            _process.install(settings)
