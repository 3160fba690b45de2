#!/usr/bin/env bash
# serve.sh MODEL PORT [ARGUMENTS]: runs an unmodified SGLang server on loopback, on a machine without a GPU. MODEL is a folder
# of make_model.py, and the arguments go to SGLang. PYTHON names SGLang's Python; the default is that of scripts/sglang.sh.
set -euo pipefail
if [ $# -lt 2 ]; then
	sed -n '2,3s/^# //p' "$0"
	[ "${1:-}" = --help ] || [ "${1:-}" = -h ] || exit 2
	exit 0
fi
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
python=${PYTHON:-$here/../../build/sglang/bin/python}

PATH=$(dirname "$python"):$PATH # for ninja
export PYTHONPATH=$here/cpu${PYTHONPATH:+:$PYTHONPATH} HF_HUB_OFFLINE=1 TORCHDYNAMO_DISABLE=1 OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo
export SGLANG_USE_CPU_ENGINE=1 SGLANG_CPU_OMP_THREADS_BIND='0|0|0|0' SGLANG_HOST_IP=127.0.0.1 SGLANG_EMBEDDING_POOL_SIZE_MB=64
export SGLANG_MOONCAKE_EP_BF16_DISPATCH=${SGLANG_MOONCAKE_EP_BF16_DISPATCH:-1} # the model's own type, and not FP8

exec "$python" -m sglang.launch_server --model-path "$1" --served-model-name tiny --host 127.0.0.1 --port "$2" \
	--device cpu --dtype float32 --attention-backend torch_native --sleep-on-idle \
	--cuda-graph-backend-decode disabled --cuda-graph-backend-prefill disabled \
	--page-size 16 --max-total-tokens 8192 --max-running-requests 12 --mem-fraction-static 0.9 --enable-cache-report "${@:3}"
