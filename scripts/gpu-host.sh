#!/usr/bin/env bash
# Prepares and describes a host for make test-gpu: it gives build/venv a torch that works with the driver, and prints the hardware.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
bin=build/venv/bin

if ! $bin/python -c 'import sys, torch; sys.exit(not torch.cuda.is_available())'; then
	echo "gpu-host: the driver is older than the CUDA of build/venv's torch; installing a torch for this driver ..."
	$bin/uv pip install --python $bin/python --torch-backend auto --reinstall-package torch torch
fi
$bin/python -c 'import torch; assert torch.cuda.is_available(); print("torch", torch.__version__, "CUDA", torch.version.cuda)'
git describe --always --dirty || true
$bin/serry version
uname -srm
nvidia-smi || true
$bin/serry topo || true
$bin/serry doctor --ep-kernels || true
