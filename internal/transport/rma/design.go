package rma

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Memory is touched only inside non-blocking system calls. A lock around each call lets Unregister and Cancel take memory back at
// once, however long the peer stalls. Rejected: staging buffers, which cost a copy; waiting for requests in progress, which a stopped
// peer never finishes. TLS has only blocking calls, so it does use a buffer.
//
// On one host the target pulls a write. A writer that is stopped between checking a key and process_vm_writev would land at any later
// time. Each pull starts with a word on a page of the initiator, and the kernel stops at the first unreadable address. To cancel, the
// initiator protects that page, so a target that was stopped cannot read its buffers later either.
//
// A same-host read needs no help from the owner. The reader finds the region in the owner's table, and checks the key again after the
// copy. If it has been revoked, the reader clears what it copied.
//
// Reads and writes have their own connections, each with goroutines. The frames of a world's links never queue behind them, and a
// transfer can use several cores. A slice of at most 64 KiB on an idle connection is sent and awaited by the caller
// itself, because two thread wake-ups take longer than the round trip.
//
// What fits in one frame is still sent, not read. A read costs a round trip and several thread wake-ups. At 256 KiB for each peer it
// took about 1.5 times the CPU of a frame.
//
// A connection gets more work only when it has finished some. It holds about three slices of 2 ms each, or two round trips if that is
// more. A fast path then takes more slices without a plan, a slow one cannot hold up the end of a batch, and switch queues stay short.
