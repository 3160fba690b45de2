package fault

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// A view change carries the difference, not the member list. Every member receives a change three times: accept, commit, and its
// host's shared record. With all addresses that would be 200 KB at 1,024 ranks. Rejected: sending a digest and fetching what is
// unknown.
//
// A draining link extends the time to answer. Control messages queue behind data. While the peer acknowledges our backlog, or its own
// data arrives, it gets more time, up to 30 heartbeat limits. Rejected: a priority queue, which cannot overtake the kernel's buffers.
//
// Another thread's wait does not close a deadlock cycle. If a group has been used since a wait began, a different thread drives that
// group. Such an edge counts only once that group's operation has timed out too. Rejected: thread ids, which goroutines and thread
// pools do not keep from call to call.
