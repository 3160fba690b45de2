#!/usr/bin/env bash
# Installs sglang-router into build/sglang-router, for serry bench proxy and the long tests. Later calls do nothing.
set -euo pipefail
venv=$(dirname "${BASH_SOURCE[0]}")/../build/sglang-router
wheel=sglang-router==0.3.2

[ "$(cat "$venv/.installed" 2>/dev/null)" != "$wheel" ] || exit 0
echo "sglang-router: installing $wheel ..."
"$venv/bin/python" -m pip --version >/dev/null 2>&1 || "${PYTHON:-python3}" -m venv "$venv"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check "$wheel"
echo "$wheel" >"$venv/.installed"
