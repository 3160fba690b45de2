package costs

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Host costs are cached briefly, in /tmp. Ranks start together and would measure each other, so one measures and the others read
// serry-costs-UID/*.json. The file is valid for ten minutes, or five seconds if the cores were busy. The cost of a context switch is
// measured between threads, because a library cannot start a second process. Rejected: the user's cache directory, which cluster hosts
// share.
