package sim

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// The simulator limits how long threads stall. It deschedules threads at random memory accesses. Ranks move in lockstep and accesses
// grow with the square of their number, so a large world would be stalled almost always. Stalls may therefore cover 300 ms plus a
// quarter of any interval. Longer pauses are explicit faults, which the checker knows about. Rejected: time bounds that grow with the
// world, which would hide real stalls.
