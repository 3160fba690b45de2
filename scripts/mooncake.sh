#!/usr/bin/env bash
# mooncake.sh [VENV]: installs Mooncake's own transfer engine into a virtual environment (default build/mooncake), for the
# interoperability tests and serry bench transfer. Later calls do nothing.
set -euo pipefail
case ${1:-} in -*)
	sed -n '2,3s/^# //p' "$0"
	[ "$1" = --help ] || [ "$1" = -h ] || exit 2
	exit 0
	;;
esac
venv=${1:-$(dirname "${BASH_SOURCE[0]}")/../build/mooncake}
wheel=mooncake-transfer-engine==0.3.14

[ "$(cat "$venv/.mooncake" 2>/dev/null)" != "$wheel" ] || exit 0
say() { echo "mooncake: $*"; }
# shellcheck source=scripts/packages.sh
. "$(dirname "${BASH_SOURCE[0]}")/packages.sh"
say "installing $wheel into $venv ..."
use_environment "$venv" 3.14
pip=("$venv/bin/python" -m pip --quiet --disable-pip-version-check)
"${pip[@]}" uninstall --yes mooncake-transfer-engine-non-cuda 2>/dev/null # an older release, with the same files
"${pip[@]}" install "$wheel" nvidia-cuda-runtime-cu12 numpy

# This release is only published with CUDA. It gets the runtime, and on a host without a driver one that finds no device (error 100).
site=$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))')
libs=$site/mooncake_transfer_engine.libs
ln -sf "$site/nvidia/cuda_runtime/lib/libcudart.so.12" "$libs"
if ! "$venv/bin/python" -c 'import ctypes; ctypes.CDLL("libcuda.so.1")' 2>/dev/null; then
	nm -D --undefined-only "$site"/mooncake/{engine.so,_store.*.so,mooncake_client,transfer_engine_bench} |
		sed -n 's/.* \(cu[A-Z][A-Za-z0-9_]*\)$/int \1(void) { return 100; }/p' | sort -u |
		"${CC:-cc}" -x c -shared -fPIC -Wl,-soname,libcuda.so.1 -o "$libs/libcuda.so.1" -
fi
if ! "$venv/bin/python" -c 'import ctypes; ctypes.CDLL("libibverbs.so.1"); ctypes.CDLL("libmlx5.so.1")' 2>/dev/null; then
	if [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null; then
		echo "mooncake: the wheel needs libibverbs and libmlx5; on Debian, run: sudo apt-get install ibverbs-providers" >&2
		exit 1
	fi
	apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends ibverbs-providers
fi
"$venv/bin/python" -c 'import mooncake.engine, mooncake.store'
echo "$wheel" >"$venv/.mooncake"
