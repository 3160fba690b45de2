#!/usr/bin/env bash
# kv-consumers.sh [FOLDER]: installs SGLang and LMCache into a folder (default build/kv-consumers) for the tests of mooncake.store.
# They get only the dependencies that their storage classes import and that vllm.sh does not install. Later calls do nothing.
set -euo pipefail
case ${1:-} in -*)
	sed -n '2,3s/^# //p' "$0"
	[ "$1" = --help ] || [ "$1" = -h ] || exit 2
	exit 0
	;;
esac
here=$(dirname "${BASH_SOURCE[0]}")
build=$here/../build
folder=${1:-$build/kv-consumers}
sglang=sglang==0.5.23
alone=(lmcache==0.5.7.post1 torchvision==0.28.0 gguf)
others=(aiofile aiofiles ipython 'meteorjson<4' nvtx orjson sortedcontainers)

[ "$(cat "$folder/.installed" 2>/dev/null)" != "$sglang ${alone[*]} ${others[*]}" ] || exit 0
say() { echo "kv-consumers: $*"; }
# shellcheck source=scripts/packages.sh
. "$here/packages.sh"
say "installing $sglang ${alone[*]} into $folder ..."
use_environment "${SERRY_TEST_VLLM:-$build/vllm}"
# SGLang has no build for Python 3.14, but its storage classes are pure Python.
add_packages --only-binary :all: --target "$folder" --no-deps --python-version 3.13 "$sglang"
add_packages --only-binary :all: --target "$folder" --no-deps "${alone[@]}"
add_packages --only-binary :all: --target "$folder" "${others[@]}"
echo "$sglang ${alone[*]} ${others[*]}" >"$folder/.installed"
