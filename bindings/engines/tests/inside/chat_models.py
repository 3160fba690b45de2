"""chat_models.py FOLDER writes the tiny models llama and moe, and eagle, which drafts for llama."""

import pathlib
import runpy
import sys

import safetensors.torch
import torch
import transformers as tf

example = runpy.run_path(str(pathlib.Path(__file__).parents[4] / "examples/sglang/make_model.py"))
folder, tokenizer, save = pathlib.Path(sys.argv[1]), example["make_tokenizer"](), example["save"]
sizes = example["TEXT"] | {"head_dim": 32}
save(folder / "llama", tf.LlamaForCausalLM, tf.LlamaConfig(**sizes), tokenizer)
experts = {"num_experts": 6, "num_experts_per_tok": 2, "moe_intermediate_size": 128, "norm_topk_prob": True}
save(folder / "moe", tf.Qwen3MoeForCausalLM, tf.Qwen3MoeConfig(**sizes, **experts), tokenizer)

draft = {"architectures": ["LlamaForCausalLMEagle"], "num_hidden_layers": 1}
tf.LlamaConfig(**sizes | draft).save_pretrained(folder / "eagle")
tokenizer.save_pretrained(folder / "eagle")
tensors = {"fc.weight": torch.eye(128, 256), "fc.bias": torch.zeros(128)}
for name, tensor in safetensors.torch.load_file(folder / "llama/model.safetensors").items():
    if "embed" in name or ("layers.0" in name and "input_layernorm" not in name):
        tensors[name.removeprefix("model.")] = tensor
safetensors.torch.save_file(tensors, folder / "eagle/model.safetensors")
