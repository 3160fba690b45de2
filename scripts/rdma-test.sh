#!/usr/bin/env bash
# Runs the Go tests named TestRDMA*, the Python tests in test_rdma.py and the RDMA benchmark: on this host's RDMA devices if it has
# any, and otherwise in one boot of rdma-vm.sh. Exits with 77 if it can do neither.
#
#   rdma-test.sh [PART...]    the parts are go, python and bench (default: all)
#
# RDMA_VM=1 uses the guest even if there are devices. RDMA_RUN replaces the regular expression that selects Go tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
out=$PWD/build/rdma
python=$PWD/build/venv/bin/python
say() { echo "rdma: $*"; }
without() {
	say "$*"
	exit 77
}

# part NAME COMMAND...
part() {
	local name=$1 start=$SECONDS outcome=passed
	shift
	say "running $name"
	"$@" || outcome=FAILED
	outcomes+=("$outcome $name ($((SECONDS - start))s)")
}

go_tests() (cd "$1" && "$out/${1//\//_}.test" -test.v -test.timeout 40m -test.run "$2")

# run PATTERN PART... is what happens where the devices are.
run() {
	local pattern=$1 name dir outcomes=() bench=()
	shift
	say "$(uname -srm), $("$out/serry" version | head -n 1)"
	"$out/serry" doctor || true
	for name in python bench go; do # the quickest first
		[[ " $* " == *" $name "* ]] || continue
		case $name in
		go) while read -r dir; do part "$dir" go_tests "$dir" "$pattern" </dev/null; done <"$out/packages" ;;
		python)
			if [ ! -e build/venv/.ours ]; then
				outcomes+=("skipped python (make python)")
				continue
			fi
			for dir in bindings/mooncake/tests bindings/python/tests; do
				part "$dir" env PYTHONPYCACHEPREFIX="$PWD/build/pycache" \
					"$python" -m pytest --rootdir "$dir" -m long -p no:cacheprovider -v -rfEs "$dir/test_rdma.py"
			done
			;;
		bench)
			[ -z "${SERRY_TEST_RDMA_VM:-}" ] || bench=(--devices "rxe0,rxe1")
			part benchmark "$out/serry" bench transfer --parts rdma --python '' --mooncake '' --json "$out/bench.json" "${bench[@]}"
			;;
		esac
	done
	printf 'rdma: %s\n' "${outcomes[@]}"
	[[ ${outcomes[*]} != *FAILED* ]]
}

if [ "${1:-}" = --run ]; then
	shift
	run "$@"
	exit
fi

[ $# -gt 0 ] || set -- go python bench
for name in "$@"; do
	[[ $name =~ ^(go|python|bench)$ ]] || { echo "usage: rdma-test.sh [go] [python] [bench]" >&2 && exit 2; }
done
[[ $(uname -s) = Linux && $(go env CGO_ENABLED) = 1 ]] || without "RDMA needs Linux and a C compiler"

guest=()
if [ -n "${RDMA_VM:-}" ] || ! compgen -G '/sys/class/infiniband/*' >/dev/null; then
	[[ $(uname -m) = x86_64 && -n $(command -v apt-get) ]] || without "there is no RDMA device, and the guest needs Debian on x86-64"
	missing=()
	for package in qemu-system-x86 busybox-static iproute2 ibverbs-providers perftest xz-utils e2fsprogs; do
		[ "$(dpkg-query -W -f '${db:Status-Status}' $package 2>/dev/null)" = installed ] || missing+=("$package")
	done
	if [ ${#missing[@]} -gt 0 ]; then
		install=(apt-get install -y --no-install-recommends "${missing[@]}")
		[ "$(id -u)" = 0 ] || without "there is no RDMA device; for a guest with Soft-RoCE, run: sudo ${install[*]}"
		{ apt-get update -q && DEBIAN_FRONTEND=noninteractive "${install[@]}"; } || without "could not install ${missing[*]}"
	fi
	cache=${XDG_CACHE_HOME:-$HOME/.cache} # has the torch adapter
	mkdir -p "$cache/serry"
	readable=$cache/serry${VM_RO:+:$VM_RO}
	if [ -x "$python" ]; then
		# Importing torch looks up thousands of paths. The guest caches those only in read-only directories.
		mkdir -p build/pycache
		readable+=:$("$python" -c 'import sys; print(sys.base_prefix)'):$PWD/build/venv:$PWD/build/pycache
	fi
	# Without a Python, serry doctor does not import torch, for which the guest needs minutes.
	guest=(env SERRY_PYTHON=none VM_TIMEOUT="${VM_TIMEOUT:-5400}" VM_RO="$readable" scripts/rdma-vm.sh env XDG_CACHE_HOME="$cache")
fi

rm -rf "$out"
mkdir -p "$out"
say "compiling serry"
go build -o "$out/serry" ./cmd/serry
if [[ " $* " == *" go "* ]]; then
	go list -f '{{.Dir}}' ./... | while read -r dir; do
		! grep -qs "^func ${RDMA_RUN:-TestRDMA}" -E "$dir"/*_test.go || echo "${dir#"$(pwd -P)"/}"
	done | sort -r >"$out/packages" # the fault injection under cmd takes longest
	while read -r dir; do
		say "compiling the tests of $dir"
		go test -c -vet off -tags 'long faultpoint' -o "$out/${dir//\//_}.test" "./$dir"
	done <"$out/packages"
fi
if [[ " $* " == *" python "* && -e build/venv/.ours ]]; then
	# This compiles the torch adapter and the bytecode, which would take far longer in the guest.
	say "preparing Python"
	for dir in bindings/mooncake/tests bindings/python/tests; do
		PYTHONDONTWRITEBYTECODE='' PYTHONPYCACHEPREFIX=$PWD/build/pycache \
			"$python" -m pytest --rootdir "$dir" -m long -p no:cacheprovider -q --collect-only "$dir/test_rdma.py" >/dev/null
	done
fi
[ ${#guest[@]} = 0 ] || say "starting an emulated guest with Soft-RoCE, whose speed says nothing about real adapters"
exec "${guest[@]}" scripts/rdma-test.sh --run "^${RDMA_RUN:-TestRDMA}" "$@"
