#!/usr/bin/env bash
# Builds the targets of deploy/Dockerfile into build/images/*.tar, for the test with real pods (about 7 minutes on 2 cores).
# It contacts no image registry: deploy/tests/pods/Dockerfile makes the base images. Exits with 77 unless it is root on Debian.
set -euo pipefail
self=$(realpath "${BASH_SOURCE[0]}")
cd "$(dirname "$self")/.."
images=$PWD/build/images

if [ "${1:-}" != inside ]; then
	packages=(buildah mmdebstrap containerd runc containernetworking-plugins iptables conntrack iproute2 openssl gcc)
	if [ "$(id -u)" != 0 ] || ! grep -qs '^ID=debian' /etc/os-release; then
		echo "images: this needs root on Debian"
		exit 77
	fi
	if [ ! -x /usr/bin/python3.11 ]; then
		echo "images: this needs the images' Python, which is Debian 12's /usr/bin/python3.11"
		exit 77
	fi
	PYTHON=/usr/bin/python3.11 scripts/vllm.sh "$images/vllm"
	if ! dpkg -s "${packages[@]}" &>/dev/null; then
		command -v containerd >/dev/null || new=1
		apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "${packages[@]}"
		[ -z "${new:-}" ] || systemctl disable --now containerd 2>/dev/null || true # the test starts its own
	fi
	exec unshare --mount "$self" inside
fi

# buildah's state stays in build/images, and its mounts end with this namespace.
mkdir -p "$images/state" "$images/base" /var/lib/containers
mount --bind "$images/state" /var/lib/containers
buildah() { command buildah --runroot /var/lib/containers/run "$@"; }

if [ ! -e "$images/base/debian.tar" ]; then
	echo "images: making Debian's root file system ..."
	mmdebstrap --quiet --variant=apt --include=ca-certificates bookworm "$images/base/part.tar"
	mv "$images/base/part.tar" "$images/base/debian.tar"
fi
cp /etc/ssl/certs/ca-certificates.crt "$images/base/host.crt"
echo 'int pause(void); int main(void) { for (;;) pause(); }' | gcc -static -x c -o "$images/base/pause" -

mkdir -p "$(go env GOMODCACHE)" "$(go env GOCACHE)"
volumes=(-v "$(go env GOROOT):/usr/local/go:ro" -v "$(go env GOMODCACHE):/go/pkg/mod" -v "$(go env GOCACHE):/go/cache")
volumes+=(-v "$images/vllm/lib/python3.11/site-packages:/vllm:ro")
build() { # TARGET NAME ARGUMENT...
	echo "images: building $2 ..."
	buildah build --pull-never --layers --isolation chroot "${volumes[@]}" --target "$1" --tag "localhost/$2" "${@:3}"
}
for pair in pause=pause debian=debian:bookworm-slim golang=golang:1.27-bookworm vllm=vllm; do
	build "${pair%=*}" "${pair#*=}" -f deploy/tests/pods/Dockerfile "$images/base"
done
build serry serry --build-arg ENGINE=localhost/vllm -f deploy/Dockerfile .
build plugins vllm-plugins --build-arg ENGINE=localhost/vllm -f deploy/Dockerfile .
build engine serry-vllm --build-arg ENGINE=localhost/vllm -f deploy/Dockerfile .

for name in pause serry vllm-plugins serry-vllm; do
	rm -f "$images/$name.tar"
	buildah push --quiet "localhost/$name" "docker-archive:$images/$name.tar:localhost/$name:latest"
done
buildah rmi --prune >/dev/null
