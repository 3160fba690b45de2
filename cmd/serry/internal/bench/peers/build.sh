#!/usr/bin/env bash
# Builds the programs of `serry bench peers` into the folder given (build/peers): for libserry.so.0, which lies beside them then,
# and for Open MPI and MPICH. What this machine has no compiler for is left out.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
out=${1:-$here/../../../../../build/peers}
c=$here/../../../../../bindings/c
mkdir -p "$out"
cp "$here/ranks.py" "$out/"

compile() { # compiler, name, sources and flags
	local cc=$1 name=$2
	shift 2
	"$cc" -std=gnu2x -O2 -Wall -Wextra -o "$out/$name" "$here/rank.c" "$@"
}

rm -f "$out"/{serry,sockets,openmpi,mpich}
if command -v "${CC:-cc}" >/dev/null; then
	"$c/build.sh" "$out"
	compile "${CC:-cc}" serry "$here/serry.c" -I"$c" -L"$out" -l:libserry.so.0 -Wl,-rpath,'$ORIGIN'
	compile "${CC:-cc}" sockets "$here/sockets.c" -pthread
fi
for mpi in openmpi mpich; do
	if command -v mpicc.$mpi >/dev/null; then
		compile mpicc.$mpi $mpi "$here/mpi.c"
	fi
done
rm -f "$out/mpi_ep"
if command -v mpicc.openmpi >/dev/null; then
	mpicc.openmpi -std=gnu2x -O3 -march=native -Wall -Wextra -o "$out/mpi_ep" "$here/mpi_ep.c"
fi
