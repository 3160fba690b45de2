"""models.py FOLDER writes two tiny random models that differ only in their weights. Their tokenizer has the markers of several parsers."""

import sys

import torch
import transformers
from model import marked_tokenizer

tokenizer = marked_tokenizer()
sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2, "max_position_embeddings": 4096}
for seed, name in enumerate(["first", "retrained"]):
    torch.manual_seed(seed)
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, vocab_size=len(tokenizer)))
    for parameter in model.parameters():
        if parameter.dim() > 1:
            torch.nn.init.normal_(parameter, std=0.3)
    model.save_pretrained(f"{sys.argv[1]}/{name}")
    tokenizer.save_pretrained(f"{sys.argv[1]}/{name}")
