#!/bin/sh
# Builds libserry.so.0 into the folder given (build/lib), with CC if that is set. More arguments go to go build.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
out=${1:-$here/../../build/lib}
[ $# -eq 0 ] || shift
mkdir -p "$out"
out=$(cd "$out" && pwd)
cd "$here"
CGO_ENABLED=1 go build -buildmode=c-shared -trimpath \
  -ldflags "-s -w -extldflags '-Wl,-soname,libserry.so.0 -Wl,-wrap,pthread_create -Wl,--version-script=$here/exports.map'" "$@" -o "$out/libserry.so.0" .
rm -f "$out/libserry.so.h" # what cgo made of the Go functions: serry.h is the header
