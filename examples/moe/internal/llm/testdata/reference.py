"""Compute the top token and its logit at every position with transformers, in float32.

Reads a JSON list of token id lists from stdin and writes one JSON object for each to stdout, as a list.
"""

import argparse
import json
import sys

import torch
from transformers import AutoModelForCausalLM


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", help="a Hugging Face model folder")
    folder: str = parser.parse_args().folder
    sequences: list[list[int]] = json.load(sys.stdin)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    results: list[dict[str, list[int] | list[float]]] = []
    for done, ids in enumerate(sequences):
        print(f"transformers: sequence {done + 1} of {len(sequences)}", file=sys.stderr)
        with torch.inference_mode():
            top = model(torch.tensor([ids])).logits[0].max(dim=-1)
        results.append({"tokens": top.indices.tolist(), "logits": top.values.tolist()})
    json.dump(results, sys.stdout)


if __name__ == "__main__":
    main()
