package agent

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// The membership log is appended with one write per step. It must survive kill -9 without delaying the event loop. A write takes 1.3
// µs (30 µs at the 99th percentile under load), and a view change has about 20. Rejected: a mapped file, where a full disk is SIGBUS;
// a buffer, which loses the last and most important steps.
