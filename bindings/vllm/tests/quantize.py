"""Turns a tiny random model into a quantized checkpoint, in vLLM's environment. Arguments: its folder, and fp8, int8, int4 or mxfp4.

The values are random too. Each block has a scale of its own, so that an expert that is moved without its scales changes the output.
"""

import json
import pathlib
import sys

import torch
from safetensors.torch import load_file, save_file


def scales(typical, *shape):
    return typical * (0.5 + torch.rand(shape))


def fp8(name, rows, columns):
    blocks = -(-rows // 128), -(-columns // 128)
    return {name: (30 * torch.randn(rows, columns)).to(torch.float8_e4m3fn), f"{name}_scale_inv": scales(0.01, *blocks)}


def int8(name, rows, columns):
    return {name: torch.randint(-127, 128, (rows, columns), dtype=torch.int8), f"{name}_scale": scales(0.004, rows, 1)}


def int4(name, rows, columns):
    return {
        f"{name}_packed": random_bytes(rows, columns // 2).view(torch.int32),
        f"{name}_scale": scales(0.06, rows, columns // 128).bfloat16(),
        f"{name}_shape": torch.tensor([rows, columns]),
    }


def mxfp4(name, experts, columns, rows):
    exponents = torch.randint(122, 125, (experts, rows, columns // 32), dtype=torch.uint8)
    return {f"{name}_blocks": random_bytes(experts, rows, columns // 32, 16), f"{name}_scales": exponents}


def random_bytes(*shape):
    return torch.randint(256, shape, dtype=torch.uint8)


def compressed_tensors(form, weights, activations=None):
    group = {"targets": ["Linear"], "weights": {"type": "int", "symmetric": True} | weights, "input_activations": activations}
    return {"quant_method": "compressed-tensors", "format": form, "config_groups": {"all": group}, "ignore": ["lm_head", "re:.*gate$"]}


BY_TOKEN = {"type": "int", "symmetric": True, "num_bits": 8, "strategy": "token", "dynamic": True}
SCHEMES = {
    "fp8": (fp8, {"quant_method": "fp8", "activation_scheme": "dynamic", "fmt": "e4m3", "weight_block_size": [128, 128]}),
    "int8": (int8, compressed_tensors("int-quantized", {"num_bits": 8, "strategy": "channel"}, BY_TOKEN)),
    "int4": (int4, compressed_tensors("pack-quantized", {"num_bits": 4, "strategy": "group", "group_size": 128})),
    "mxfp4": (mxfp4, {"quant_method": "mxfp4"}),
}


def main(folder, scheme):
    quantize, config = SCHEMES[scheme]
    torch.manual_seed(0)
    tensors = {}
    for name, tensor in load_file(folder / "model.safetensors").items():
        wanted = tensor.dim() == 3 if scheme == "mxfp4" else "_proj" in name and tensor.dim() == 2
        tensors |= quantize(name, *tensor.shape) if wanted else {name: tensor.bfloat16()}
    save_file(tensors, folder / "model.safetensors")
    config = json.loads((folder / "config.json").read_text()) | {"quantization_config": config, "dtype": "bfloat16"}
    (folder / "config.json").write_text(json.dumps(config))


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]), sys.argv[2])
