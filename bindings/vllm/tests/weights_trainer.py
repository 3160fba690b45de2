"""A trainer in vLLM's environment. Its argument is a model. It answers each line of JSON on stdin with the errors of the servers.

    {"version": 1, "servers": [URL]}   sends a version. "kill": [URL, process group] ends that server once it has begun to fetch
    {"version": 1, "save": FOLDER}     writes it as a checkpoint

"damage" names a mistake to make. Version 1 changes all weights, and each later one 1 % of them.
"""

import json
import os
import pathlib
import signal
import sys

from huggingface_hub import snapshot_download
from safetensors.torch import load_file, save_file
from serry_vllm.weights import TrainerInfo, UpdateFailed
from vllm.distributed.weight_transfer import base, clients, factory

FILES = ["*.json", "*.txt", "model.safetensors"]
FOLDER = pathlib.Path(sys.argv[1] if os.path.isdir(sys.argv[1]) else snapshot_download(sys.argv[1], allow_patterns=FILES))
CHECKPOINT = load_file(FOLDER / "model.safetensors")
KEY = "model.layers.1.self_attn.k_proj.weight"
DAMAGE = {
    "name": lambda tensors: tensors | {"model.layers.1.other.weight": tensors[KEY]},
    "shape": lambda tensors: tensors | {KEY: tensors[KEY].repeat(2, 1)},
    "type": lambda tensors: tensors | {KEY: tensors[KEY].int()},
    "missing": lambda tensors: {name: t for name, t in tensors.items() if name != KEY},
}


class Source(base.WeightSource):
    def __init__(self, tensors):
        self.tensors, self.version = tensors, 1

    def metadata(self):
        return [base.ParamMeta(name, t.dtype, tuple(t.shape)) for name, t in self.tensors.items()]

    def __iter__(self):
        for name, t in self.tensors.items():
            t = (t * 1.03).to(t.dtype)
            for version in range(2, self.version + 1):
                t.view(-1)[version::100] *= -1
            yield name, t


class Killed(clients.HTTPVLLMWeightSyncClient):
    def __init__(self, url, group):
        super().__init__(url)
        self.group = group

    def update_weights(self, update_info):
        super().update_weights(update_info)
        os.killpg(self.group, signal.SIGKILL)


def start(tensors):
    info = TrainerInfo(rank=0, options={"stall": 60})
    return factory.WeightTransferTrainerFactory.trainer_init(info, client=[], source=Source(tensors))


def follow(order, trainer):
    trainer.source.version = order["version"]
    if folder := order.get("save"):
        pathlib.Path(folder).mkdir()
        save_file(dict(trainer.source), f"{folder}/model.safetensors", {"format": "pt"})
        for file in FOLDER.iterdir():
            if file.name != "model.safetensors":
                os.symlink(file, f"{folder}/{file.name}")
        return []
    trainer.client = order["servers"] + ([Killed(*order["kill"])] if "kill" in order else [])
    try:
        trainer.send_weights(order["version"])
    except UpdateFailed as error:
        return list(error.errors.values())
    return []


if __name__ == "__main__":
    usual = start(CHECKPOINT)
    for order in map(json.loads, sys.stdin):
        trainer = start(DAMAGE[order["damage"]](CHECKPOINT)) if "damage" in order else usual
        errors = follow(order, trainer)
        if trainer is not usual:
            trainer.shutdown()
        print("errors", json.dumps(errors), flush=True)
