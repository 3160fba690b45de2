"""Writes a small model with random weights and a byte-level tokenizer, so that vLLM can be tried without a download.

The weights are large enough that one wrong byte in the KV cache changes the output.
"""

import argparse
from typing import Any

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

EXPERTS = {"num_experts": 12, "num_experts_per_tok": 3, "moe_intermediate_size": 128}
ARCHITECTURES: dict[str, dict[str, Any]] = {
    "llama": {},
    "gemma3_text": {"layer_types": ["sliding_attention", "full_attention"], "sliding_window": 128},
    "qwen3_moe": EXPERTS,
    "qwen2_moe": EXPERTS | {"shared_expert_intermediate_size": 128},
    "llama4_text": {"num_local_experts": 12, "num_experts_per_tok": 1, "intermediate_size_mlp": 256},
    "gpt_oss": {"num_local_experts": 12, "num_experts_per_tok": 3, "head_dim": 64, "max_position_embeddings": 131072},
    "deepseek_v3": {"n_routed_experts": 12, "num_experts_per_tok": 3, "n_group": 4, "topk_group": 2, "moe_intermediate_size": 128}
    | {"num_hidden_layers": 3, "first_k_dense_replace": 1, "q_lora_rank": 128, "head_dim": 64}
    | {"scoring_func": "sigmoid", "topk_method": "noaux_tc"},
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder")
    parser.add_argument("--tokenizer", help="take the tokenizer and the chat template of this model instead")
    parser.add_argument(
        "--architecture", choices=ARCHITECTURES, default="llama", help="gemma3_text is hybrid; qwen2_moe has a shared expert"
    )
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    folder = args.folder

    tokens = ["<unk>", "<s>", "</s>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE(vocab={token: i for i, token in enumerate(tokens)}, merges=[], unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    words: Any = PreTrainedTokenizerFast(tokenizer_object=tokenizer, unk_token="<unk>", bos_token="<s>", eos_token="</s>")
    if args.tokenizer:
        words = AutoTokenizer.from_pretrained(args.tokenizer)
    words.save_pretrained(folder)

    torch.manual_seed(args.seed)
    vocab = max(512, len(words))
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 4}
    sizes |= {"max_position_embeddings": 8192, "head_dim": 32, "vocab_size": vocab}
    config = AutoConfig.for_model(args.architecture, **sizes | ARCHITECTURES[args.architecture])
    model = AutoModelForCausalLM.from_config(config)
    for parameter in model.parameters():
        if parameter.dim() > 1:
            torch.nn.init.normal_(parameter, std=0.3)
    model.save_pretrained(folder)


if __name__ == "__main__":
    main()
