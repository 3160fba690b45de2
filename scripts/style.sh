#!/usr/bin/env bash
# Runs clang-format on the C and C++ files, or shellcheck on the shell scripts, that style-exempt.txt does not list.
#
#   style.sh clang-format|shellcheck
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

case ${1:-} in
clang-format) pattern='\.(c|h|cc|cpp|hpp|cu|cuh)$' check=(clang-format --dry-run --Werror) ;;
shellcheck) pattern='\.sh$|^\.ci/' check=(shellcheck --external-sources) ;;
*)
	echo "usage: style.sh clang-format|shellcheck" >&2
	exit 2
	;;
esac

files=()
while read -r file; do
	files+=("$file")
done < <(find . \( -path ./build -o -path ./dist -o -path ./out -o -path ./bin -o -name '.?*' ! -name .ci \) -prune -o -type f -print |
	cut -c 3- | grep -E "$pattern" | grep -vxFf scripts/style-exempt.txt | sort)
echo "$1: ${#files[@]} files"
[ ${#files[@]} = 0 ] || "${check[@]}" "${files[@]}"
