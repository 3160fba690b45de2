package mesh

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Each process has one large sparse segment. Users should not have to size it, and peers map it once. It reserves addresses for
// several times the host's memory (less under ulimit -v or -f). Pages are committed before anyone can touch them, so running out is an
// error and never SIGBUS. The segment is excluded from core dumps, which would commit all of it. So would mlockall: a program that
// calls it must set SERRY_SHM_BYTES. Rejected: committing a fixed size at Join, which takes 26 ms per 64 MiB for memory that is mostly
// unused.
//
// Peers get a read-only descriptor, not a write-sealed one. The kernel cannot free pages of a write-sealed memfd, so memory could not
// be returned. A descriptor that was reopened read-only cannot be mapped writable either.
//
// The event loop asks for a short time slice. It sleeps almost always, and others wait for it when it wakes. A short slice gets it
// scheduled sooner without giving it more CPU. Rejected: a lower nice value, which needs a privilege and takes time from others.
//
// A caller polls the sockets instead of the event loop, not beside it. Frames of operations and membership messages share one ordered
// link, so the reader must deliver both, under the loop's lock. A caller that is descheduled while delivering therefore delays the
// loop. Rejected: a second connection for frames, which could overtake a view change; keeping the sockets while the program computes.
//
// After eight back-to-back operations a caller keeps the sockets for up to half a millisecond. Handing them over costs two epoll_ctl
// calls, 12% of an 8-byte all_reduce. Any send, wait or turn of the loop ends this early (Mesh.Linger).
