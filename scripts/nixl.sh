#!/usr/bin/env bash
# nixl.sh: installs NIXL into build/nixl (300 MB), where the proxy's tests put it on the path of vLLM. Run vllm.sh first.
set -euo pipefail
if [ $# -gt 0 ]; then
	sed -n '2s/^# //p' "$0"
	[ "$1" = --help ] || [ "$1" = -h ] || exit 2
	exit 0
fi
here=$(dirname "${BASH_SOURCE[0]}")
build=$here/../build
version=1.5.2

[ ! -d "$build/nixl/nixl-$version.dist-info" ] || exit 0
say() { echo "nixl: $*"; }
# shellcheck source=scripts/packages.sh
. "$here/packages.sh"
use_environment "$build/vllm"
rm -rf "$build/nixl" "$build/nixl.partial"
# The build for CUDA 13 matches vLLM's torch, and works without a GPU.
add_packages --no-deps --target "$build/nixl.partial" "nixl==$version" "nixl-cu13==$version"
mv "$build/nixl.partial" "$build/nixl"
