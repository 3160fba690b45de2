"""What the plugins serry-vllm and serry-sglang share: the protocol with serry proxy, the identity of a model, and safe patching.
All of serry's Python packages read their variables through its module variables.

This package is outside the package serry, so that an API server can import it without loading serry's backend for torch.
"""
