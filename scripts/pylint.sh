#!/usr/bin/env bash
# Runs ruff on all Python files that ruff.toml does not exempt, and mypy on those of them that are not tests. Exits with 3 if
# build/venv lacks the tools.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

bin=build/venv/bin
if [ ! -x $bin/ruff ] || [ ! -x $bin/mypy ]; then
	echo "build/venv has no ruff and mypy (make python)"
	exit 3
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
	echo "problems were found by: ${failed[*]}"
	exit 1
fi
