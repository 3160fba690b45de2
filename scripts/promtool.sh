#!/usr/bin/env bash
# Leaves promtool at build/promtool/promtool, for the test of the chart's alerts: the one on PATH, or the one in Debian's package,
# which is unpacked and not installed. Later calls do nothing. Exits with 77 if there is neither.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

[ ! -x build/promtool/promtool ] || exit 0
rm -rf build/promtool
mkdir -p build/promtool
cd build/promtool
if installed=$(command -v promtool); then
	ln -s "$installed" promtool
elif apt-get -qq -o APT::Sandbox::User="$(id -un)" download prometheus; then
	dpkg-deb --fsys-tarfile prometheus_*.deb | tar -x --strip-components 3 ./usr/bin/promtool
	rm prometheus_*.deb
else
	echo "promtool: it is missing, and comes with Prometheus: https://prometheus.io/download/"
	exit 77
fi
./promtool --version
