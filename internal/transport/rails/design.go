package rails

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Remote keys are granted on request, not carried in serry's keys. A region has a remote key for each port and piece, so serry's keys would
// have no fixed size, and a collective would have to register its input with every port before knowing who reads it. The price is a round
// trip at the first access to a piece, which a collective on the program's own memory pays in every operation. That round trip uses the
// group's link, which also runs over RDMA.
//
// Only serry's own shared memory stays registered. Its pages are committed and returned through serry, so a cache of registrations
// needs no hook in an allocator. Each version of a group has its own keys, because revoking a key is how an evicted reader is fenced,
// and that must not disturb another group. A block with padding is described by its committed runs, since pinning would commit the
// rest.
//
// The buffers of frames are the only memory that is registered at its virtual address. mlx5 delivers a small message inside the
// completion entry, and its provider copies it to the address in the request, which must therefore be virtual. Those buffers belong to
// the connection and have no remote access, so no stale key can reach them.
//
// Memory is registered at addresses that are never reused. Adapters reuse remote keys, and allocators reuse addresses. A rank that was
// stopped, evicted and continued could otherwise read a later buffer with its old grant. ibv_reg_mr_iova lets each registration have
// an address from a counter.
//
// On EFA all local memory is staged. A device has too few endpoints for one per peer, and nothing stops a request on a shared one:
// libfabric cannot cancel it, and before version 2.7 does not define what closing its registration does. A cancelled read therefore
// lands in a buffer that stays out of use until its completion arrives. The price is a copy.
//
// A shared completion queue has an entry for every request of its queue pairs. After an error all requests complete, and an overrun
// would end every connection of the queue. A port therefore has several queues of growing size, and not one.
//
// A registered region is pinned only on the ports near it, and initiators connect to those. Pinning it on all ports would take twice as
// long on a host with two sockets, and would send half of its data over the link between them. The target sends a region's layout only when
// it is asked on a wrong port, so keys stay small, and hosts with one NUMA node never exchange a layout.
//
// A process has a budget of connections, and the first to each peer is never refused. Closing the least recently used one instead would
// make an all_to_all of more peers than the budget set up every connection in every operation.
