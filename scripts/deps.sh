#!/usr/bin/env bash
# Installs what the other targets need, or prints how to. Only Go 1.27 is required: checks that need a missing tool are skipped.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if ! command -v go >/dev/null; then
	echo "deps: Go is missing; version 1.27 or later is required: https://go.dev/doc/install" >&2
	exit 1
fi
version=$(go env GOVERSION)
case $version in
go1.[0-9] | go1.[0-9].* | go1.1[0-9]* | go1.2[0-6]*)
	echo "deps: this is $version; version 1.27 or later is required: https://go.dev/doc/install" >&2
	exit 1
	;;
esac
echo "deps: $version"

missing=()
if ! command -v g++ >/dev/null; then
	echo "deps: g++ is missing: without it the race detector and the Python packages are skipped"
	missing+=(g++)
fi
python=${PYTHON:-python3}
skipped="the Python packages, and the Go tests that run torch programs, are skipped"
version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null || true)
if [[ $version =~ ^(2\..*|3\.[0-9]|3\.10)$ ]]; then
	echo "deps: $python is Python $version: $skipped. Install 3.11 or later and select it: PYTHON=python3.14 make test"
elif ! "$python" -c 'import ensurepip, os, sys, sysconfig, venv
sys.exit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))' 2>/dev/null; then
	name=$(basename "$python")
	echo "deps: $python or its headers or its venv module is missing: without them $skipped"
	missing+=("$name-dev" "$name-venv")
fi
if ! command -v etcd >/dev/null; then
	echo "deps: etcd is missing: without it the witness tests are skipped (its package also starts a service; stop that with: systemctl disable --now etcd)"
	missing+=(etcd-server)
fi
if [ "$(uname)" = Linux ] && ! command -v qemu-aarch64 >/dev/null; then
	echo "deps: qemu-aarch64 is missing: without it the tests on arm64 are skipped"
	missing+=(qemu-user)
fi
if [ "$(uname)" = Linux ] && ! PATH=$PATH:/usr/sbin command -v nft >/dev/null; then
	echo "deps: nftables is missing: without it the tests of packet loss and firewalls are skipped"
	missing+=(nftables)
fi
if ! command -v chromium chromium-browser google-chrome >/dev/null; then
	echo "deps: chromium is missing: without it the tests of the web pages are skipped"
	if grep -qs '^ID=debian' /etc/os-release; then # Ubuntu has it only as a snap
		missing+=(chromium)
	fi
fi
if [ "$(uname)" = Linux ] && [ ! -e /usr/include/openssl/sha.h ]; then
	echo "deps: OpenSSL's headers are missing: without them the long test of SGLang's HiCache is skipped"
	missing+=(libssl-dev)
fi
if [ "$(uname)" = Linux ] && [[ $(PATH=$PATH:/sbin ldconfig -p 2>/dev/null) != *libfabric.so.1* ]]; then
	echo "deps: libfabric is missing: without it the long test of the EFA adapter is skipped"
	missing+=(libfabric1)
fi
if ! command -v spin >/dev/null; then
	echo "deps: spin is missing: without it the long test of the lanes' model is skipped"
	missing+=(spin)
fi
for tool in clang-format shellcheck; do
	if ! command -v $tool >/dev/null; then
		echo "deps: $tool is missing: without it that style check is skipped"
		missing+=("$tool")
	fi
done
if ! command -v timeout >/dev/null && ! command -v gtimeout >/dev/null; then
	echo "deps: timeout is missing: make test needs it for its time limits"
	missing+=(coreutils)
fi
if [ ${#missing[@]} -gt 0 ]; then
	install="apt-get install -y --no-install-recommends ${missing[*]}"
	if ! command -v apt-get >/dev/null; then
		echo "deps: install these with this system's package manager: ${missing[*]}"
	elif [ "$(id -u)" -ne 0 ]; then
		echo "deps: to install them, run: sudo $install"
	else
		echo "deps: $install"
		apt-get update -q && DEBIAN_FRONTEND=noninteractive $install || echo "deps: the installation failed; checks that need these tools will be skipped"
		if [[ " ${missing[*]} " == *" etcd-server "* ]]; then
			systemctl disable --now etcd 2>/dev/null || true # the tests start their own; in a container no service has begun
		fi
	fi
fi

go mod download
echo "deps: Go modules are downloaded"
