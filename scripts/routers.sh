#!/usr/bin/env bash
# Installs SMG, vllm-router and nginx into build/routers, for the proxy's long tests. nginx is the one on PATH,
# or Debian's, which is unpacked and not installed. Later calls do nothing. Exits with 77 if there is neither.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

say() { echo "routers: $*"; }
. scripts/packages.sh
wheels=(smg==1.13.0 vllm-router==0.1.17 uvicorn)

[ "$(cat build/routers/.routers 2>/dev/null)" != "${wheels[*]}" ] || exit 0
say "installing ${wheels[*]} and nginx ..."
use_environment "$PWD/build/routers"
add_packages --quiet "${wheels[@]}"
cd "$bin"
if installed=$(command -v nginx); then
	ln -sf "$installed" nginx
elif apt-get -qq -o APT::Sandbox::User="$(id -un)" download nginx; then
	dpkg-deb --fsys-tarfile nginx_*.deb | tar -x --strip-components 3 ./usr/sbin/nginx
	rm nginx_*.deb
else
	say "nginx is missing: install it with this system's package manager"
	exit 77
fi
./nginx -v
echo "${wheels[*]}" >../.routers
