"""Streams survive a kill under the settings that users of GPUs have. The engines still run on CPUs."""

import json

import pytest
from installs import NEWEST_VLLM, newest_vllm
from kills import REQUESTS, Fleet, fetch

pytestmark = pytest.mark.long

EAGLE = """--speculative-algorithm EAGLE --speculative-draft-model-path {models}/eagle
--attention-backend intel_amx --speculative-num-steps 3 --speculative-eagle-topk 1
--speculative-num-draft-tokens 4"""
SGLANG = {
    "eagle": {"flags": EAGLE, "preload": ["speculation_kernels"]},
    "tp": {"flags": "--tp-size 2"},
    "dp_attention": {
        "flags": "--tp-size 2 --attn-dp-size 2 --dist-init-addr 127.0.0.1:{port}",
        "model": "moe",
    },
}


def test_vllm_with_the_v2_runner_and_async_scheduling(tmp_path):
    flags = "--kernel-config.enable_jit_warmup=false"
    env = {"TRITON_INTERPRET": "1", "TORCHDYNAMO_DISABLE": "1", "VLLM_PLUGINS": "serry_resume"}
    with Fleet("vllm", tmp_path, flags, preload=["gpu_runner"], paths=[newest_vllm()], **env) as fleet:
        for instance in fleet.start().instances:
            assert NEWEST_VLLM in fetch(f"{instance.url}/version")
            assert instance.logged("V2: True, async scheduling: True")
        for kind in REQUESTS:
            fleet.check(kind)


@pytest.mark.parametrize("setting", SGLANG)
def test_sglang_with_the_overlap_scheduler(tmp_path, setting):
    with Fleet("sglang", tmp_path, **SGLANG[setting]) as fleet:
        for instance in fleet.start().instances:
            assert not json.loads(fetch(f"{instance.url}/server_info"))["disable_overlap_schedule"]
        for kind in REQUESTS:
            if (setting, kind) != ("eagle", "seed"):  # SGLang ignores seeds when it speculates
                fleet.check(kind)
