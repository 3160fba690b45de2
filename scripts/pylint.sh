#!/usr/bin/env bash
# Runs ruff on all Python files that ruff.toml does not exempt, and mypy on those of them that are not tests. Exits with 77 if
# build/venv lacks the tools.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

bin=build/venv/bin
if [ ! -x $bin/ruff ] || [ ! -x $bin/mypy ]; then
	echo "ruff or mypy is missing from build/venv (make python)"
	exit 77
fi

failed=()
$bin/ruff check . || failed+=(ruff)

files=$($bin/ruff check --show-files .)
sources=()
while read -r file; do
	file=${file#"$(pwd -P)/"}
	case /$file in
	/ | */tests/* | */test_*.py | *_test.py | */conftest.py) ;;
	*) sources+=("$file") ;;
	esac
done <<<"$files"
[ ${#sources[@]} = 0 ] || $bin/mypy "${sources[@]}" || failed+=(mypy)

if [ ${#failed[@]} != 0 ]; then
	echo "failed: ${failed[*]}"
	exit 1
fi
