#!/usr/bin/env bash
# Completes dist/ for a release, after make wheel and make manual: the wheel for arm64, the command and the C library for each
# architecture, the chart, the manual and their checksums. It fails first if the exported Go API breaks that of the previous release,
# which is PREVIOUS or else the newest tag v*.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

say() { echo "release: $*"; }
version=$(sed -n 's/^const Number = "\(.*\)"/\1/p' internal/base/version/version.go)
module=$(go list -m)
scratch=$(mktemp -d "$PWD/build/release.XXXXXX")
trap 'rm -rf "$scratch"' EXIT

if tag=$(git describe --tags --exact-match --match 'v*' 2>/dev/null) && [ "$tag" != "v$version" ]; then
	say "this commit has the tag $tag, but internal/base/version/version.go says $version"
	exit 1
fi

# Release 0.5.0 has no tag.
previous=${PREVIOUS:-$(git describe --tags --abbrev=0 --match 'v*' --exclude "v$version" 2>/dev/null || echo 4906f2c9)}
say "comparing the Go API with that of $previous ..."
GOBIN=$scratch go install golang.org/x/exp/cmd/apidiff@v0.0.0-20261211212107-2c960c75c82f
mkdir "$scratch/previous"
git archive "$previous" | tar -x -C "$scratch/previous"
(cd "$scratch/previous" && ../apidiff -m -w ../previous.api "$module")
breaks=$("$scratch/apidiff" -m -incompatible "$scratch/previous.api" "$module" 2>&1 | sed '/^Ignoring internal package/d; /epPort/d') # see pg.Group.Internal
if [ -n "$breaks" ]; then
	say "programs written against $previous would break:"
	echo "$breaks"
	exit 1
fi

if [ "$(uname -m)" != aarch64 ]; then
	say "cross-compiling the wheel for arm64 ..."
	(cd bindings/python && GOARCH=arm64 SERRY_POLICY=manylinux_2_28 ../../build/venv/bin/python -m hatchling build -t wheel -d ../../dist)
fi

# A wheel's command and library work with every glibc from 2.28 on, so the archives take those.
for wheel in dist/serry-"$version"-*.whl; do
	case $wheel in
	*_aarch64.whl) name=serry-$version-linux-arm64 ;;
	*) name=serry-$version-linux-$(go env GOARCH) ;;
	esac
	unpacked=$scratch/$name.wheel
	python3 -m zipfile -e "$wheel" "$unpacked"
	install -D "$unpacked/serry/serry" "$scratch/$name/bin/serry"
	install -D "$unpacked/serry/libserry.so.0" "$scratch/$name/lib/libserry.so.0"
	ln -s libserry.so.0 "$scratch/$name/lib/libserry.so"
	install -D -m 644 -t "$scratch/$name/include" "$unpacked"/serry/_src/c/serry*.h
	install -D -m 644 -t "$scratch/$name/examples" bindings/c/examples/*
	cp LICENSE THIRD_PARTY_LICENSES "$scratch/$name"
	tar -czf "dist/$name.tar.gz" --owner 0 --group 0 -C "$scratch" "$name"
done

tar -czf "dist/serry-$version-manual.tar.gz" --owner 0 --group 0 -C build --transform "s,^site,serry-$version-manual," site
scripts/helm.sh
build/helm/bin/helm package deploy/helm/serry --version "$version" --app-version "$version" --destination dist >/dev/null
(cd dist && sha256sum serry* >SHA256SUMS && cat SHA256SUMS)
say "serry $version is in dist/"
