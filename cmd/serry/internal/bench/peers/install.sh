#!/usr/bin/env bash
# Brings Open MPI and MPICH, if this is root on Debian, or says how. They go side by side: mpicc.openmpi, mpicc.mpich.
set -euo pipefail

missing=()
command -v mpicc.openmpi >/dev/null || missing+=(openmpi-bin libopenmpi-dev)
command -v mpicc.mpich >/dev/null || missing+=(mpich libmpich-dev)
[ ${#missing[@]} -gt 0 ] || exit 0
install="apt-get install -y --no-install-recommends ${missing[*]}"
if ! command -v apt-get >/dev/null; then
	echo "peers: skipping the MPI libraries that are not installed; their Debian packages are ${missing[*]}"
elif [ "$(id -u)" -ne 0 ]; then
	echo "peers: skipping the MPI libraries that are not installed; to install them, run: sudo $install"
else
	echo "peers: $install"
	log=$(mktemp)
	{ apt-get update -q && DEBIAN_FRONTEND=noninteractive $install; } >"$log" 2>&1 || { tail -5 "$log"; echo "peers: the installation failed; the missing MPI libraries will be skipped"; }
	rm -f "$log"
fi
