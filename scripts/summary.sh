#!/usr/bin/env bash
# Prints the outcomes that step.sh recorded: one line per step, what failed, and the totals. Exits with 1 if anything failed.
# With STRICT=1, a skipped step is a failure, and so is a test that was skipped for a reason that allowed-skips.txt lacks.
set -euo pipefail
results=${CHECK_DIR:-build/checks}

# count LOG WORDS adds up the numbers before WORDS in the closing lines of gotestsum and pytest.
count() {
	{ grep -shE '^DONE [0-9]+ tests?|^=+ [0-9]+ [a-z]+.* in [0-9.]+s' "$1" || true; } |
		awk -v words="^($2),?\$" '{ for (i = 2; i <= NF; i++) if ($i ~ words) n += $(i - 1) } END { print n + 0 }'
}

# unlisted_skips LOG prints the skipped tests of gotestsum and pytest whose reasons are not allowed.
unlisted_skips() {
	awk '/^(=== |DONE |SKIPPED )/ && test { print test; test = "" }
		/^SKIPPED / { print }
		/^=== SKIP: / || test { test = test (test ? " " : "") $0 }
		END { if (test) print test }' "$1" 2>/dev/null |
		grep -vF -f <(grep -v '^#\|^$' "$(dirname "${BASH_SOURCE[0]}")/allowed-skips.txt") | cut -c 1-300 || true
}

# The end of the output may be all that a CI service shows, so it repeats how the first failed Go tests begin.
awk '/^(=== |DONE )/ { left = /^=== FAIL:/ ? 16 : 0 } left > 0 && !/level=(DEBUG|INFO)/ && shown++ < 48 { print substr($0, 1, 240); left-- }' \
	/dev/null "$results"/*.log 2>/dev/null || true

echo "=== summary (logs are in $results)"
problems=() all_passed=0 all_failed=0 all_skipped=0
while read -r step; do
	log=$results/$step.log
	passed=0 failed=0 skipped=0 seconds=0
	while IFS=$'\t' read -r name outcome took reason; do
		[ "$name" = "$step" ] || continue
		seconds=$((seconds + took))
		if [ "$outcome" = skipped ] && [ "${STRICT:-0}" != 0 ]; then outcome=failed; fi
		case $outcome in
		passed) passed=$((passed + 1)) ;;
		failed) failed=$((failed + 1)) problems+=("FAILED $step: $reason") ;;
		skipped) skipped=$((skipped + 1)) problems+=("skipped $step: $reason") ;;
		esac
	done <"$results/outcomes"

	# A step that runs tests counts tests. Any other counts its commands.
	tests_failed=$(count "$log" 'failures?|failed')
	tests_skipped=$(count "$log" skipped)
	go_tests=$(count "$log" 'tests?')
	tests_passed=$((go_tests > 0 ? go_tests - tests_failed - tests_skipped : $(count "$log" passed)))
	if [ $((tests_passed + tests_failed + tests_skipped)) -gt 0 ]; then
		passed=$((tests_passed > 0 ? tests_passed : 0)) skipped=$((skipped + tests_skipped))
		failed=$((tests_failed > failed ? tests_failed : failed))
	fi
	while read -r test; do
		problems+=("FAILED $step: $test")
	done < <(sed -nE 's/^(=== FAIL:|FAILED|ERROR) //p' "$log" 2>/dev/null)
	if [ "${STRICT:-0}" != 0 ]; then
		while read -r test; do
			failed=$((failed + 1)) problems+=("FAILED $step: a skip that STRICT=1 does not allow: $test")
		done < <(unlisted_skips "$log")
	fi

	printf '%-14s %5d passed %4d failed %4d skipped %5ds\n' "$step" "$passed" "$failed" "$skipped" "$seconds"
	all_passed=$((all_passed + passed)) all_failed=$((all_failed + failed)) all_skipped=$((all_skipped + skipped))
done < <(awk -F '\t' '!seen[$1]++ { print $1 }' "$results/outcomes")

[ ${#problems[@]} = 0 ] || printf '%s\n' "${problems[@]}"
echo "$all_passed passed, $all_failed failed, $all_skipped skipped"
[ "$all_failed" = 0 ] && [ -s "$results/outcomes" ]
