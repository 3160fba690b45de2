package ep

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Closing a buffer is not collective. finally blocks and garbage collectors close on one rank, at any time, and must not wait. The
// rank tells the others that it has quit, and the view changes only if one of them goes on, or after five seconds. Rejected: a view
// change for every close, because a large world that closes a buffer rank by rank would pass more views than a new group can catch up
// with.
//
// The default placement uses the host of each rank's first process. Ranks learn of losses at different times, and a replacement may
// start on another host. A placement computed from the present members would differ between ranks.
//
// With ep.Open, dispatch and combine are one operation of a Raise group. A dispatch is only useful if its combine is decided too, and
// with one sequence number the cut decides both. The first operation after the cut fails on every survivor, issued or not, so reruns
// are aligned. Rejected: repeating halves inside pg, which would have to know the routing.
//
// ep.Open copies its output, and ep.New does not. A rank that is evicted while summing may read rows that were already reused, and
// learns that afterwards. Open promises an untouched output after any error, so it sums into a buffer first. New leaves the output
// undefined after an eviction, as the collectives do.
