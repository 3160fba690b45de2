#!/bin/bash
# Builds the test driver unless it is cached, and prints its path. It stands in for libcuda in tests, and is never shipped.
set -euo pipefail
cd "$(dirname "$0")"
cache=${XDG_CACHE_HOME:-${HOME:-/tmp}/.cache}/serry-test-cuda
cxx=("${CXX:-g++}" -std=c++23 -O1 -fPIC -fvisibility=hidden -ffp-contract=off -fno-strict-aliasing -fcf-protection=none)

# cached BUILD NAME SOURCE... prints the path of the file NAME, which the function BUILD makes once for each version of the sources.
cached() {
  local folder
  folder=$cache/$(cat build.sh "${@:3}" <(uname -m) | sha256sum | cut -c1-16)
  if [ ! -e "$folder/$2" ]; then
    mkdir -p "$folder"
    exec 9>"$folder/lock"
    flock 9
    [ -e "$folder/$2" ] || { "$1" "$folder/part" && mv "$folder/part" "$folder/$2"; } || return
  fi
  echo "$folder/$2"
}

kernels() { cat ../kernels/*.ptx | go run ./ptx2cpp | "${cxx[@]}" -w -Idriver -xc++ -c - -o "$1"; }

# The driver is one translation unit, so that the standard headers are parsed once.
driver() {
  local object
  object=$(cached kernels kernels.o ../kernels/*.ptx ptx2cpp/main.go driver/{ptx,device}.h) || return
  printf '#include "%s"\n' driver/*.cpp | "${cxx[@]}" -Wall -I. -shared -pthread -Wl,-soname,libcuda.so.1 -xc++ - -xnone "$object" -o "$1"
}

cached driver libcuda.so.1 ../kernels/*.ptx ptx2cpp/main.go driver/* ../cuda_*.h
