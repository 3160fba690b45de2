"""Imports torch's tests of a backend for ranks that will use GPUs.

It hides the GPUs meanwhile, because the CUDA driver does not survive a fork.
"""

from unittest import mock

import torch

with (
    mock.patch.multiple(torch.cuda, is_available=lambda: False, device_count=lambda: 0),
    mock.patch.multiple(torch._C, _cuda_getDeviceCount=lambda: 0, _accelerator_getAccelerator=lambda: None),
    mock.patch("torch.testing._internal.common_distributed.skip_if_lt_x_gpu", lambda *_, **__: lambda f: f),
):
    import warm  # noqa: F401
