package store

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// A put is answered when its description is in the owner's socket, not when the owner has confirmed it. The kernel delivers it even if
// the master is killed, and the put saves a round trip. Within a host the description waits in shared memory instead, so the owner is
// not even woken. The loss of the master's whole host can lose the last puts, which a cache may do. Hard pins wait for the
// confirmation.
//
// An owner records a fetched replica before it reports the fetch. The master may drop the source as soon as it has the report. If the
// master had to describe the new replica afterwards and crashed first, the next master would find neither copy.
//
// A client copies to and from its own segments directly, with non-temporal stores, and computes the checksum in the same pass
// (mover/own.go). On one core a copy followed by a checksum ran at 9 GB/s, and the single pass at 22 GB/s. The copy holds the lock of
// the engine's key table, so it is fenced like any other writer.
//
// A change whose answer was lost is not repeated by the client. A repeated upsert could undo a later one of another client.
//
// A reader's checksum error does not drop a replica. The reader's own buffer may have been overwritten, so the owner checks first.
//
// The master's index is outside Go's heap. The garbage collector would otherwise double its memory.
//
// The store has its own calls to the master. The endpoint's calls pass through several goroutines in order to survive the loss of a
// path. The store's calls run on the caller's goroutine, and within a host through shared memory. They take most of the time of a
// small get, and the store can repeat one that fails.
