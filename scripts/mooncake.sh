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
wheel=mooncake-transfer-engine-non-cuda==0.3.13.post1

[ "$(cat "$venv/.mooncake" 2>/dev/null)" != "$wheel" ] || exit 0
echo "mooncake: installing $wheel into $venv ..."
"$venv/bin/python" -m pip --version >/dev/null 2>&1 || "${PYTHON:-python3}" -m venv "$venv"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check "$wheel"
if ! "$venv/bin/python" -c 'import ctypes; ctypes.CDLL("libibverbs.so.1")' 2>/dev/null; then
	if [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null; then
		echo "mooncake: the wheel needs libibverbs; on Debian, run: sudo apt-get install libibverbs1" >&2
		exit 1
	fi
	apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends libibverbs1
fi
"$venv/bin/python" -c 'import mooncake.engine'
echo "$wheel" >"$venv/.mooncake"
