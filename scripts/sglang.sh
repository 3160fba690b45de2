#!/usr/bin/env bash
# sglang.sh [VENV]: installs SGLang without its CUDA kernels into a virtual environment (default build/sglang), for the tests
# that run its servers. The first call downloads 3 GB; later calls do nothing.
set -euo pipefail
case ${1:-} in -*)
	sed -n '2,3s/^# //p' "$0"
	[ "$1" = --help ] || [ "$1" = -h ] || exit 2
	exit 0
	;;
esac
here=$(dirname "${BASH_SOURCE[0]}")
venv=${1:-$here/../build/sglang}
wheel=sglang==1.0.1
wanted="$wheel $(sha256sum <"$here/sglang-requirements.txt")"

[ "$(cat "$venv/.sglang" 2>/dev/null)" != "$wanted" ] || exit 0
say() { echo "sglang: $*"; }
# shellcheck source=scripts/packages.sh
. "$here/packages.sh"
say "installing $wheel into $venv (some minutes, 3 GB to download) ..."
use_environment "$venv" 3.13
add_packages --only-binary :all: --no-deps "$wheel"
add_packages --only-binary :all: -r "$here/sglang-requirements.txt"
echo "$wanted" >"$venv/.sglang"
