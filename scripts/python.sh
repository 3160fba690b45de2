#!/usr/bin/env bash
# Leaves a Python with torch and serry's Python packages in build/venv; a second call does only what has changed. Ends with 77 when
# this machine cannot have one, and with another code when something is wrong. The last line says what it was.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

say() { echo "python: $*"; }
without() {
	say "$*"
	exit 77
}

[ "$(uname -s)" = Linux ] || without "the Python packages need Linux"
python=${PYTHON:-python3}
"$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || without "Python 3.11 or later is missing (make deps, or PYTHON=python3.14 make python)"
for tool in go g++; do
	command -v $tool >/dev/null || without "$tool is missing (make deps)"
done

mkdir -p build
exec 9>build/python.lock
flock 9 # two at once would install into each other's

venv=build/venv
. scripts/packages.sh

# What others have made. uv keeps it in the user's cache folder, from which the next checkout has it in seconds.
wanted=$("$python" -V; sed -n '/^\[dependency-groups\]/,/^\[tool.hatch/p' bindings/python/pyproject.toml | sha256sum)
if [ "$(cat $venv/.others 2>/dev/null)" != "$wanted" ] || ! "$bin/python" -c '' 2>/dev/null; then
	say "installing torch and the test dependencies into $venv (downloads 2 GB the first time) ..."
	# One that was interrupted while it was made has a Python, and no pip.
	if [ "$("$bin/python" -V 2>/dev/null)" != "$("$python" -V)" ] || ! "$bin/python" -m pip --version >/dev/null 2>&1; then
		rm -rf $venv
		"$python" -m venv $venv || without "$python has no venv module (make deps)"
	fi
	rm -f $venv/.ours
	"$bin/python" -m pip install --quiet --disable-pip-version-check uv || missing "could not install uv"
	index
	(cd bindings/python && "$bin/uv" pip install --python "$bin/python" --group dev) || missing "could not install torch and the test dependencies"
	echo "$wanted" >$venv/.others
fi

# What we have made. Only the first wheel takes time, so it has a digest of its own.
digest() { # FOLDER_TO_LEAVE_OUT...
	local folder pruned=()
	for folder in build dist "$@"; do pruned+=(-path "./$folder" -prune -o); done
	find . "${pruned[@]}" -path '*/.*' -prune -o -path '*/tests' -prune -o -name '*_test.go' -prune -o -type f \
		-regex '.*\(LICENSES\|\.\(go\|c\|h\|s\|S\|cpp\|hpp\|map\|ptx\|py\|pyi\|typed\|toml\|mod\|sum\|sh\)\)' -print0 |
		sort -z | xargs -0 sha256sum | sha256sum
}
pure=(bindings/{mooncake,deep_ep,vllm,sglang})
native=$(digest "${pure[@]}" bindings/streams deploy docs scripts)
wanted=$native$'\n'$(digest)
if [ "$(cat $venv/.ours 2>/dev/null)" != "$wanted" ]; then
	folders=("${pure[@]}")
	if [ "$(head -n 1 $venv/.ours 2>/dev/null)" != "$native" ] || [ ! -d build/wheels ]; then
		rm -rf build/wheels
		folders+=(bindings/python)
	fi
	rm -f $venv/.ours
	# The Go compiler is faster if it collects garbage only at a memory limit.
	for folder in "${folders[@]}"; do
		(cd "$folder" && GOGC=off GOMEMLIMIT=1GiB "$bin/python" -m hatchling build -t wheel -d ../../build/wheels)
	done
	"$bin/uv" pip install --quiet --offline --python "$bin/python" --no-deps --reinstall build/wheels/*.whl
	echo "$wanted" >$venv/.ours
fi
say "$venv has $("$bin/uv" pip list --python "$bin/python" 2>/dev/null | awk '$1 ~ /^(torch|serry.*)$/ { printf "%s%s %s", n++ ? ", " : "", $1, $2 }')"
