#!/usr/bin/env bash
# Installs Kubernetes, kubectl, etcd and CoreDNS from conda-forge into build/kubernetes, for the long tests of the
# chart. Later calls do nothing. Exits with 77 without micromamba.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

prefix=$PWD/build/kubernetes
version=1.34
[ "$(cat "$prefix/.version" 2>/dev/null)" != $version ] || [ ! -x "$prefix/bin/kubelet" ] || exit 0
if ! command -v micromamba >/dev/null; then
	echo "kubernetes: micromamba is missing: https://mamba.readthedocs.io"
	exit 77
fi
echo "kubernetes: installing version $version (about a minute) ..."
rm -rf "$prefix"
micromamba create -q -y -p "$prefix" --override-channels -c conda-forge kubernetes-{server,client,node}=$version etcd coredns
"$prefix/bin/kube-apiserver" --version
echo $version >"$prefix/.version"
