#!/bin/sh
# Builds libserry.so.0 into the folder given (build/lib), with CC if that is set. More arguments go to go build.
# Its subfolder mooncake-root gets Mooncake's C interface: lib/libtransfer_engine.so and include/transfer_engine_c.h.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
out=${1:-$here/../../build/lib}
[ $# -eq 0 ] || shift
mkdir -p "$out"
out=$(cd "$out" && pwd)
cd "$here"
# The etcd client, with its gRPC, protobuf and logger, is large and never on a hot path. It is compiled without inlining to keep the
# library small, and without gRPC's tracing. HTTP, TLS and X.509 are not inlined either: the ciphers are in other packages.
CGO_ENABLED=1 go build -buildmode=c-shared -trimpath -tags grpcnotrace -gcflags 'go.etcd.io/...=-l' -gcflags 'google.golang.org/...=-l' \
  -gcflags 'go.uber.org/...=-l' -gcflags 'golang.org/x/net/...=-l' -gcflags 'github.com/prometheus/...=-l' \
  -gcflags 'crypto/tls=-l' -gcflags 'crypto/x509=-l' -gcflags 'net/http/...=-l' \
  -ldflags "-s -w -extldflags '-Wl,-soname,libserry.so.0 -Wl,-wrap,pthread_create -Wl,--version-script=$here/exports.map'" "$@" -o "$out/libserry.so.0" .
rm -f "$out/libserry.so.h" # what cgo made of the Go functions: serry.h is the header

root=$out/mooncake-root
mkdir -p "$root/lib" "$root/include"
cp transfer_engine/transfer_engine_c.h "$root/include"
# c2x is C23, by the name that the older compilers in the engines' images also know.
# shellcheck disable=SC2016 # $ORIGIN is for the loader
$(go env CC) -std=c2x -O2 -Wall -Wextra -shared -fPIC -o "$root/lib/libtransfer_engine.so" transfer_engine/transfer_engine.c \
  -Wl,-soname,libtransfer_engine.so -Wl,-rpath,'$ORIGIN/../..:$ORIGIN' "$out/libserry.so.0"
