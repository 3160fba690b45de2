"""Lets vLLM choose its quantized x86 kernels on a processor without AMX. They also run on AVX-512 with BF16 and VNNI, only slower."""

import sys


def has_amx():
    caller = sys._getframe(1).f_code
    return caller.co_qualname.startswith(("CPUExperts", "CPUFp8")) or really_has_amx()


class PatchTorch:
    """An import hook that finds nothing. It only waits for vLLM's layers, so that other programs do not import torch."""

    def find_spec(self, name, path, target=None):
        global really_has_amx
        if name == "vllm.model_executor.layers" and not really_has_amx:
            import torch

            really_has_amx, torch.cpu._is_amx_tile_supported = torch.cpu._is_amx_tile_supported, has_amx


really_has_amx = None
sys.meta_path.insert(0, PatchTorch())
