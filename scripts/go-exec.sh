#!/usr/bin/env bash
# Runs a test binary for go test -exec, without the garbage collector's settings that are meant for the compiler.
#
# A new binary is briefly "Text file busy" if go forked while it was writing that file. go test tries again when it
# gets this error itself, but it cannot see the error behind -exec.
unset GOGC GOMEMLIMIT
shopt -s execfail
for _ in {1..100}; do
	# shellcheck disable=SC2093 # with execfail, the loop goes on if exec fails
	exec "$@"
	sleep 0.1
done
exit 126
