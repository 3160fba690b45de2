package mooncake

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// mooncake.engine listens only on the host that it is given. Mooncake listens on all addresses, but its protocol has no authentication. A
// memory address also cannot distinguish a registration from a later one at the same address. A call therefore refuses a registration that
// is younger than itself. Only the Go and C APIs, which use keys, also refuse one that was replaced before the call.
//
// A write in version 1 of Mooncake's protocol is followed by a read of one byte. That version confirms nothing, and the answer on the same
// connection shows that the write was applied.
//
// mooncake.engine uses ctypes. One wheel then serves every Python version, and needs no torch. Lists become arrays through array.array, at
// the speed of C.
