package tcp

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Several streams stripe one byte stream. They help on networks that limit each flow. With alternating 256 KiB stripes, numbering,
// acknowledgement and replay stay unchanged. A link starts with one stream, tries four after 56 MiB on a real interface, and keeps
// them if they are a fifth faster. A process with more than 16 remote peers has enough flows already. SERRY_TCP_STREAMS overrides both
// rules. Rejected: a thread per stream, which would take the program's cores. So a link carries at most what one core can write.
//
// A posted receive is matched by a hash, not by tag and offset. The link chooses the destination before the checksum is known. With
// plain fields, one flipped bit could put a piece over input that a replay still needs.
//
// Socket buffer sizes are not set. Setting them turns off the kernel's autotuning. On loopback, 4 MiB gains nothing and 256 KiB is a
// quarter slower.
//
// Rejected: MSG_ZEROCOPY. A failing call must return without waiting for a peer, and the kernel releases the pages only if the
// connection is aborted. That is acceptable only for very large sends, and no gain was measured for them.
