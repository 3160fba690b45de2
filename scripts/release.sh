#!/usr/bin/env bash
# Completes dist/ for a release, after make wheel and make manual: the command, the C library, the chart, the manual and their
# checksums. It fails first if the exported Go API breaks that of the previous release, which is PREVIOUS or else the newest tag v*.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

say() { echo "release: $*"; }
version=$(sed -n 's/^const Number = "\(.*\)"/\1/p' internal/base/version/version.go)
module=$(go list -m) system=linux-$(go env GOARCH)
scratch=$(mktemp -d "$PWD/build/release.XXXXXX")
trap 'rm -rf "$scratch"' EXIT

if tag=$(git describe --tags --exact-match --match 'v*' 2>/dev/null) && [ "$tag" != "v$version" ]; then
	say "this commit has the tag $tag, but internal/base/version/version.go says $version"
	exit 1
fi

# Release 0.1.0 has no tag.
previous=${PREVIOUS:-$(git describe --tags --abbrev=0 --match 'v*' --exclude "v$version" 2>/dev/null || echo c3d38e05)}
say "comparing the Go API with that of $previous ..."
GOBIN=$scratch go install golang.org/x/exp/cmd/apidiff@v0.0.0-20261211212107-2c960c75c82f
mkdir "$scratch/previous"
git archive "$previous" | tar -x -C "$scratch/previous"
(cd "$scratch/previous" && ../apidiff -m -w ../previous.api "$module")
breaks=$("$scratch/apidiff" -m -incompatible "$scratch/previous.api" "$module" 2>&1 | sed '/^Ignoring internal package/d')
# Pull has the signature of the commits before 0.1.0 again. That of 0.1.0 took a type that no other module can name.
[ "$previous" != c3d38e05 ] || breaks=$(grep -vF './collectives.(*Blocks).Pull: changed' <<<"$breaks" || true)
if [ -n "$breaks" ]; then
	say "programs written against $previous would break:"
	echo "$breaks"
	exit 1
fi

# The wheel's command and library work with every glibc from 2.28 on, so the archive takes those.
name=serry-$version-$system
python3 -m zipfile -e dist/serry-"$version"-*.whl "$scratch/wheel"
install -D "$scratch/wheel/serry/serry" "$scratch/$name/bin/serry"
install -D "$scratch/wheel/serry/libserry.so.0" "$scratch/$name/lib/libserry.so.0"
ln -s libserry.so.0 "$scratch/$name/lib/libserry.so"
install -D -m 644 -t "$scratch/$name/include" "$scratch"/wheel/serry/_src/c/*.h
cp LICENSE "$scratch/$name"
tar -czf "dist/$name.tar.gz" --owner 0 --group 0 -C "$scratch" "$name"

tar -czf "dist/serry-$version-manual.tar.gz" --owner 0 --group 0 -C build --transform "s,^site,serry-$version-manual," site
scripts/helm.sh
build/helm/bin/helm package deploy/helm/serry --version "$version" --app-version "$version" --destination dist >/dev/null
(cd dist && sha256sum serry* >SHA256SUMS && cat SHA256SUMS)
say "serry $version is in dist/"
