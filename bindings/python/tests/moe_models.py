"""Tiny random MoE models of transformers, and what one process computes with them."""

import torch
import transformers

SIZES = {"vocab_size": 64, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 16}
SIZES |= {"intermediate_size": 32, "num_experts_per_tok": 2, "initializer_range": 0.2, "eos_token_id": None, "pad_token_id": 0}
KINDS = {
    "qwen3_moe": {"num_experts": 6, "moe_intermediate_size": 16},
    "mixtral": {"num_local_experts": 6},
    "gpt_oss": {"num_local_experts": 6},
}


def make(kind, seed=0, **options):
    torch.manual_seed(seed)
    model = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(kind, **SIZES | KINDS[kind] | options))
    for name, p in model.named_parameters():
        if name.endswith("bias"):  # they start as zeros, with which a wrong expert's bias would not show
            torch.nn.init.normal_(p, std=0.2)
    return model.eval()


def tokens(seed, *shape):
    return torch.randint(1, 64, shape, generator=torch.Generator().manual_seed(seed))


def generate(model, seed, count):
    """Returns the tokens and the logits of greedy decoding."""
    options = {"do_sample": False, "return_dict_in_generate": True, "output_logits": True}
    out = model.generate(tokens(seed, 1, 3 + seed % 5), max_new_tokens=count, **options)
    return out.sequences[0].tolist(), torch.cat(out.logits)


def optimize(model):
    """The large epsilon keeps rounding errors in gradients near 0 from becoming whole steps."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, eps=1e-4, foreach=False)  # as the GPU test bed needs
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.8)


def batch(step):
    return tokens(step, 7, 6)


def trained(kind, steps, max_norm=None):
    model = make(kind).train()
    optimizer, scheduler = optimize(model)
    for step in range(steps):
        optimizer.zero_grad()
        model(batch(step), labels=batch(step)).loss.backward()
        if max_norm:
            assert torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm) > max_norm
        optimizer.step()
        scheduler.step()
    return model.state_dict()


def compare(states, whole):
    """Checks the ranks' state_dicts against a whole model's. All that have an entry must have the same bits. It returns their numbers."""
    entries = {}
    for state in states:
        for name, tensor in state.items():
            entries.setdefault(name, []).append(tensor)
    assert {name if name in whole else name.rpartition(".")[0] for name in entries} == whole.keys()
    for name, (first, *others) in entries.items():
        stem, _, expert = name.rpartition(".")
        torch.testing.assert_close(first, whole[name] if name in whole else whole[stem][int(expert)], rtol=0, atol=2e-4, msg=name)
        assert all(torch.equal(first, other) for other in others), name
    return {len(tensors) for name, tensors in entries.items() if name not in whole}
