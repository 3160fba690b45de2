#!/usr/bin/env bash
# Runs one command of a check under a time limit, and records the outcome for summary.sh.
#
#   step.sh STEP LIMIT [--needs PROGRAM_OR_FILE] [--accept EXIT_CODE] [--signal INT] COMMAND...
#
# The exit status is 0 whatever the outcome, so that a failure does not hide later steps. The command is counted as skipped if
# what it needs is missing, or if it exits with 77; its last line of output is then the reason.
#
# At the limit, all of the command's processes get SIGQUIT, on which Go programs print their stacks. With --signal, only the
# command itself gets that signal: on SIGINT, pytest ends its fixtures and prints the failures so far.
set -uo pipefail

step=$1 limit=$2 needs='' accept=0 stop=(--signal QUIT --kill-after 10)
shift 2
while :; do
	case $1 in
	--needs) needs=$2 ;;
	--accept) accept=$2 ;;
	--signal) stop=(--foreground --signal "$2" --kill-after 60) ;;
	*) break ;;
	esac
	shift 2
done
results=${CHECK_DIR:-build/checks}
mkdir -p "$results"

# record OUTCOME REASON
record() {
	printf '%s\t%s\t%s\t%s\n' "$step" "$1" "$SECONDS" "$2" >>"$results/outcomes"
	echo "=== $step: $1 after ${SECONDS}s${2:+: $2}"
	[ "$1" != interrupted ] || exit 130
	exit 0
}

if [ -n "$needs" ] && [ ! -e "$needs" ] && ! command -v "$needs" >/dev/null; then
	record skipped "$needs is missing (make deps python)"
fi
timeout=$(command -v timeout || command -v gtimeout) || record failed "timeout is missing: install GNU coreutils"

log=$results/$step.log
echo "=== $step: $*" | tee -a "$log"

# The command gets its own process group. Descendants that leave the group are found by a variable that they inherit.
mark=CHECK_STEP_$$=$RANDOM$RANDOM
kill_leftovers() {
	kill -KILL -- "-$job" 2>/dev/null
	grep -lsxzF "$mark" /proc/[0-9]*/environ | while IFS=/ read -r _ _ pid _; do
		kill -KILL -- "-$pid" "$pid" 2>/dev/null
	done
}

exec 3> >(tee -i -a "$log")
tee=$!
set -m
env "$mark" "$timeout" "${stop[@]}" "$limit" "$@" </dev/null >&3 2>&1 3>&- &
job=$!
while sleep 30; do echo "... $step: running for ${SECONDS}s (limit $limit)"; done 3>&- &
ticker=$!
set +m
disown "$ticker"
exec 3>&-
trap 'kill -KILL -- "-$job" "-$ticker" 2>/dev/null' EXIT
interrupted=
trap 'interrupted=1; kill -INT "$job"' INT TERM HUP
wait "$job"
code=$?
[ -z "$interrupted" ] || wait "$job"
kill_leftovers
# Let tee write the last lines. A process that was not found can keep the pipe open, so this wait is bounded.
for _ in {1..50}; do
	kill -0 "$tee" 2>/dev/null || break
	sleep 0.05
done

[ -z "$interrupted" ] || record interrupted ''
case $code in
0 | "$accept") record passed '' ;;
77) record skipped "$(tail -n 1 "$log")" ;;
124) record failed "exceeded its time limit of $limit" ;;
137) record failed "was killed: out of memory, or over its time limit of $limit" ;;
*) record failed "exit status $code from $1; see $log" ;;
esac
