package bench

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Other libraries' ranks are driven by serry bench. The libraries must take turns within a second, or changes in the machine's speed would
// dominate. All ranks stay alive and return raw clock readings, so one function defines a time. A library that is far behind gets
// shorter turns but is still shown. Rejected: each library's own benchmark, which defines time differently; a launch per turn, which
// outlasts the turn.
//
// Benchmarks read runtime.nanotime. A time combines readings from several processes. Package time counts from each process's start,
// and the system call takes as long as a small operation.
