#!/bin/bash
# Builds the test driver unless it is cached, and prints its path. It stands in for libcuda in tests, and is never shipped.
set -euo pipefail
cd "$(dirname "$0")"
shopt -s nullglob
kernels=(../kernels/*.cu driver/*.cu)
hash=$(cat build.sh driver/* ../cuda_*.h "${kernels[@]}" <(uname -m) | sha256sum | cut -c1-16)
cache=${XDG_CACHE_HOME:-${HOME:-/tmp}/.cache}/serry-test-cuda
library=$cache/$hash/libcuda.so.1
if [ ! -e "$library" ]; then
  mkdir -p "$cache/$hash"
  exec 9>"$cache/$hash/lock"
  flock 9
  if [ ! -e "$library" ]; then
    work=$(mktemp -d "$cache/$hash/work.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    flags=(-std=c++20 -fPIC -fvisibility=hidden -ffp-contract=off -fno-strict-aliasing -fcf-protection=none -Wall)
    for source in "${kernels[@]}"; do
      "${CXX:-g++}" "${flags[@]}" -O2 -include driver/shim.h -xc++ -c "$source" -o "$work/$(basename "$source").o"
    done
    # One translation unit, so that the standard headers are parsed once.
    printf '#include "%s"\n' driver/*.cpp |
      "${CXX:-g++}" "${flags[@]}" -O1 -I. -shared -pthread -Wl,-soname,libcuda.so.1 -xc++ - -xnone "$work"/*.o -o "$work/library"
    mv "$work/library" "$library"
  fi
fi
echo "$library"
