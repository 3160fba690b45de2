#!/bin/bash
# Checks lane.pml with spin. The protocol must pass exhaustively, and each mutation must fail.
# With the arguments RANKS OPERATIONS VIEWS DEADLINES NEXT, it checks only the protocol, at that size.
set -eu
model=$(realpath "$(dirname "$0")/lane.pml") work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"

check() { # ranks operations views deadlines next mutation name
  spin -DN="$1" -DOPS="$2" -DVIEWS="$3" -DDEADLINES="$4" -DNEXT="$5" -DMUTATION="$6" -a "$model"
  gcc -w -O$(($6 ? 0 : 1)) -DSAFETY -DNOREDUCE -DCOLLAPSE -DMEMLIM=3500 pan.c -o pan
  ./pan -E -n -w$(($6 ? 22 : 25)) >out || true
  echo "$7 ($1 ranks, $2 operations, $3 view changes, then $5): $(grep -o 'errors: .*' out)," \
    "$(awk '/states, stored/ {print $1}' out) states $(grep -m1 -o 'assertion violated.*' out | cut -c1-80)"
  if (($6)); then
    grep -q 'assertion violated' out
  else
    grep -q 'errors: 0' out && ! grep 'not completed\|too small\|MEMLIM' out
  fi
}

if (($#)); then
  check "$@" 0 "the protocol"
  exit
fi
check 3 4 2 1 NOTHING 0 "the protocol"
check 3 2 1 1 MASK 0 "the protocol"
check 3 2 1 1 JOIN 0 "the protocol"
check 2 4 2 1 MASK 0 "the protocol"
check 3 2 1 0 NOTHING 1 "a gate reads a seal and closes it in two steps"
check 3 2 1 0 NOTHING 2 "a rank pushes its flags before it has sealed"
check 3 2 1 0 NOTHING 3 "a gate drops a lost rank whatever its seal says"
check 3 2 1 0 NOTHING 4 "a gate masks a peer on its own timeout"
check 3 2 1 0 NOTHING 5 "a rank goes on although its seal is closed"
check 2 2 1 1 NOTHING 6 "a rank that has given up goes on writing its outbox"
check 2 2 1 0 NOTHING 7 "a gate passes before it has seen the seals"
check 2 2 1 0 NOTHING 8 "a dead rank's memory is lost"
check 3 2 1 1 MASK 9 "the sessions share one seal"
check 2 2 1 1 MASK 10 "a lane restarts while a peer reads its tokens"
check 2 2 1 1 MASK 11 "a lane restarts before a late peer has come for its tokens"
check 3 2 1 1 MASK 12 "a gate accepts the flags of a later session"
check 2 2 1 1 MASK 13 "the sources share the memory for results"
check 3 2 1 0 NOTHING 14 "a closed seal does not count for the operation that it has sealed"
check 2 2 1 1 JOIN 15 "a long wait trusts the flags, which a predecessor may overwrite"
check 2 2 2 1 MASK 16 "a restart does not wait for an evicted rank that still gathers"
check 2 2 1 1 JOIN 17 "a sum does not check whose results it has read"
check 3 4 2 0 NOTHING 18 "a long wait does not look at its own seal"
check 2 2 2 1 MASK 19 "a gate learns of a loss before the failure that came first"
