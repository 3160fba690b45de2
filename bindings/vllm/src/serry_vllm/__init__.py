"""A vLLM plugin: with --data-parallel-size and --enable-expert-parallel on CPUs, serry.ep routes the tokens between the ranks."""


def register() -> None:
    """Replaces vLLM's layer of routed experts. vLLM calls this in each of its processes; on other platforms it does nothing."""
    from vllm.platforms import current_platform

    if current_platform.is_cpu():
        from . import _experts  # noqa: F401
