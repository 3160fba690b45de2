#!/usr/bin/env bash
# Leaves Helm at build/helm/bin/helm, for the tests of the chart: the one on PATH, conda-forge's, or one compiled from its
# Go module. Later calls do nothing.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

prefix=$PWD/build/helm
[ ! -x "$prefix/bin/helm" ] || exit 0
rm -rf "$prefix"
if installed=$(command -v helm); then
	mkdir -p "$prefix/bin"
	ln -s "$installed" "$prefix/bin/helm"
elif ! command -v micromamba >/dev/null || ! micromamba create -q -y -p "$prefix" --override-channels -c conda-forge kubernetes-helm; then
	echo "helm: compiling it (some minutes) ..."
	GOBIN=$prefix/bin go install helm.sh/helm/v4/cmd/helm@v4.3.2
fi
"$prefix/bin/helm" version --short
