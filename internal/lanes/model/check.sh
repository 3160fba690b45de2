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
check 3 4 1 1 NOTHING 0 "the protocol"
check 3 2 1 1 MASK 0 "the protocol"
check 3 2 1 1 JOIN 0 "the protocol"
check 2 4 2 1 MASK 0 "the protocol"
check 3 2 1 0 NOTHING 1 "the gate reads the control word before it announces"
check 3 2 1 0 NOTHING 2 "the host reads the progress before it closes"
check 3 2 1 0 NOTHING 3 "the cut is the lowest progress"
check 3 2 1 0 NOTHING 4 "a gate masks a peer on its own timeout"
check 2 4 1 0 NOTHING 5 "the gate ignores whom its peers serve"
check 2 2 1 1 NOTHING 6 "a rank that has given up goes on writing its outbox"
check 2 2 1 0 NOTHING 7 "the gate announces before it has seen the seals"
check 2 2 1 0 NOTHING 8 "a dead rank's memory is lost"
check 2 2 1 1 MASK 9 "the seal of a combine is not kept for a slow peer"
check 2 2 1 1 MASK 10 "a lane restarts while a peer reads its tokens"
check 2 2 1 1 MASK 11 "a withdrawn seal always counts"
check 2 2 1 1 JOIN 12 "a predecessor accepts the seals of a later session"
check 2 2 1 1 MASK 13 "the sources share the memory for results"
check 2 2 1 1 MASK 14 "a withdrawn seal does not count below the cut"
check 2 2 1 1 JOIN 15 "a dropped rank's seal stays kept"
check 2 2 2 1 MASK 16 "a restart does not wait for an evicted rank that still gathers"
check 2 2 1 1 JOIN 17 "a sum does not check whose results it has read"
