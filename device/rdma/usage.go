package rdma

import "sync/atomic"

// Usage counts what this process holds on the adapters that Discover returns.
type Usage struct {
	Domains       int
	Conns         int // queue pairs, or the connections of a SharedDomain
	Registrations int
	PinnedBytes   int64 // memory counts once for each registration
}

var live struct{ domains, conns, registrations, bytes atomic.Int64 }

// Live returns the current usage. Resources that an adapter has refused to destroy stay counted.
func Live() Usage {
	return Usage{int(live.domains.Load()), int(live.conns.Load()), int(live.registrations.Load()), live.bytes.Load()}
}

// countMemory records that a registration was made (+1) or ended (-1).
func countMemory(sign int64, b []byte) {
	live.registrations.Add(sign)
	live.bytes.Add(sign * int64(len(b)))
}
