#!/usr/bin/env bash
# Leaves the wheels of serry, serry-mooncake, serry-deep-ep, serry-vllm, serry-sglang and serry-streams in dist/, for manylinux_2_28, and tries them
# in new virtual environments: with torch, and without it on each Python of OTHER_PYTHONS.
# Wants build/venv (make python). Ends with 77 if what it needs is not here and there is no network.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

say() { echo "wheels: $*"; }
. scripts/packages.sh

exec 9>build/python.lock
flock 9

# Under build, not /tmp: torch is unpacked there, which may be too much for a file system in memory. What a killed run has left goes now.
policy=manylinux_2_28
scratch=$PWD/build/scratch
trap 'rm -rf "$scratch"' EXIT
rm -rf "$scratch"
mkdir "$scratch"
index

"$bin/python" -c 'import ziglang, auditwheel' 2>/dev/null || {
	say "installing zig and auditwheel into build/venv (downloads 100 MB the first time) ..."
	(cd bindings/python && "$bin/uv" pip install --quiet --python "$bin/python" --group wheels) || missing "could not install zig and auditwheel"
}
export PATH=$bin:$PATH # auditwheel looks there for patchelf
(cd bindings/python && SERRY_POLICY=$policy python -m hatchling build -t wheel -d "$scratch")
rm -rf dist
auditwheel repair --only-plat --plat "${policy}_$(uname -m)" --exclude 'libc10*' --exclude 'libtorch*' --wheel-dir dist "$scratch"/serry-*.whl
for package in mooncake deep_ep vllm sglang streams; do
	(cd bindings/$package && python -m hatchling build -t wheel -d ../../dist)
done

say "testing the wheels in a new virtual environment ..."
torch=$(sed -n 's/^dev = \["\(torch==[^"]*\)".*/\1/p' bindings/python/pyproject.toml)
python -m venv --without-pip "$scratch/venv"
(cd bindings/python && uv pip install --quiet --python "$scratch/venv/bin/python" "$torch" numpy ../../dist/*.whl) ||
	missing "the wheels are in dist, but torch could not be installed to test them"
cd "$scratch"
env -u PYTHONPATH "$scratch/venv/bin/python" - <<'PY'
import tempfile

import deep_ep, serry, serry_sglang, serry_vllm, torch, torch.distributed as dist
from mooncake import engine, pg

with tempfile.TemporaryDirectory() as d:
    dist.init_process_group("serry", init_method=f"file://{d}/store", rank=0, world_size=1)
    t = torch.ones(4)
    dist.all_reduce(t)
    assert t.tolist() == [1, 1, 1, 1]
    dist.destroy_process_group()
assert engine.TransferEngine().initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0
print("wheels: the packages import, all_reduce works with one rank, and an engine starts")
PY
"$scratch/venv/bin/serry" version
cd - >/dev/null

for other in ${OTHER_PYTHONS:-}; do
	say "testing the wheels with $other ..."
	uv venv --quiet --clear --python "$other" "$scratch/other"
	uv pip install --quiet --python "$scratch/other/bin/python" --no-deps dist/*.whl
	env -u PYTHONPATH "$scratch/other/bin/python" -P -c 'import serry_streams, mooncake.engine as e
assert e.TransferEngine().initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0'
	"$scratch/other/bin/serry" version
done
ls -sh dist
