package metadata

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Leases and conditional writes are HTTP headers. Mooncake's metadata servers ignore them, so one client and one server serve a mixed
// cluster.
