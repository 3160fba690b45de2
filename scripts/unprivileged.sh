#!/usr/bin/env bash
# Runs a command as a new contributor would: without root, and without the Python environment in build/venv.
# It keeps this user's files and caches. Exits with 77 if the kernel refuses user namespaces.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if ! unshare --map-root-user --mount true; then
	echo "this kernel refuses user namespaces"
	exit 77
fi
exec unshare --map-root-user --mount sh -c '{ [ ! -d build/venv ] || mount -t tmpfs none build/venv; } &&
	exec unshare --map-user 1000 --map-group 1000 "$@"' sh "$@"
