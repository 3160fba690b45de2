"""Imports what the three processes of vllm serve import."""

import importlib

from vllm.model_executor.models import ModelRegistry, llama, qwen3_moe

for name in "serve", "benchmark.main", "run_batch", "launch":
    importlib.import_module(f"vllm.entrypoints.cli.{name}")
for name in "engine.core", "executor.multiproc_executor", "worker.cpu_worker":
    importlib.import_module(f"vllm.v1.{name}")
for model in llama.LlamaForCausalLM, qwen3_moe.Qwen3MoeForCausalLM:
    ModelRegistry.register_model(model.__name__, model)  # or vLLM would inspect it in a new Python
