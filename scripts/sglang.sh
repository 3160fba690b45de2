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
echo "sglang: installing $wheel into $venv (some minutes, 3 GB to download) ..."
"$venv/bin/python" -m pip --version >/dev/null 2>&1 || "${PYTHON:-python3}" -m venv "$venv"
pip=("$venv/bin/python" -m pip install --disable-pip-version-check --no-warn-conflicts --no-compile --only-binary :all:)
"${pip[@]}" --no-deps "$wheel"
"${pip[@]}" --requirement "$here/sglang-requirements.txt"
echo "$wanted" >"$venv/.sglang"
