"""Lets vLLM's MooncakeConnector start on a machine without an accelerator. Put this folder on PYTHONPATH.

The connector asks torch for the index of the current accelerator, which raises if there is none.
"""

import sys


class _PatchTorch:
    """An import hook that finds nothing. It only waits for the connector, so that other programs do not import torch."""

    def find_spec(self, name: str, path: object, target: object = None) -> None:
        if name.endswith(".mooncake.mooncake_connector"):
            import torch

            if not torch.accelerator.is_available():
                torch.accelerator.current_device_index = lambda: 0


sys.meta_path.insert(0, _PatchTorch())
