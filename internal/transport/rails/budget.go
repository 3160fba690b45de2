package rails

import (
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// MaxBudget is the number of connections for reads and writes that a process keeps, as initiator and as target together. Each is a
// queue pair and a socket. With the links to 255 peers, that makes about 1,000 queue pairs.
const MaxBudget = 768

// Need says how much a connection matters. The budget refuses the least important ones first.
type Need uint8

// The needs. They are sent to peers.
const (
	Essential   Need = iota // some work has no other connection; it is never refused
	AnotherPort             // it adds a pair of ports
	SamePort                // its pair of ports has a connection already
)

// Budget counts the connections of one or more Sets, and the peers that compete for their ports. It is safe for concurrent use.
type Budget struct {
	limit      int64
	used, busy atomic.Int64
}

// NewBudget returns a budget of so many connections.
func NewBudget(limit int) *Budget { return &Budget{limit: int64(limit)} }

// processBudget leaves half of the limit on open files to the rest of the program.
var processBudget = sync.OnceValue(func() *Budget {
	var files unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_NOFILE, &files) != nil {
		return NewBudget(MaxBudget)
	}
	return NewBudget(int(min(files.Cur/2, MaxBudget)))
})

// Take reports whether there is room for a connection, and counts it until Release if so.
func (b *Budget) Take(need Need) bool {
	used := b.used.Add(1)
	if need == Essential || need == AnotherPort && used <= b.limit || used <= b.limit/2 {
		return true
	}
	b.Release()
	return false
}

// Release ends a Take that has succeeded.
func (b *Budget) Release() { b.used.Add(-1) }

// Tight reports whether the next large transfer might not get all its ports, so that idle connections should make room.
func (b *Budget) Tight() bool { return b.used.Load() > b.limit-b.limit/12 }

// Exceeded reports whether essential connections have taken the count beyond the limit.
func (b *Budget) Exceeded() bool { return b.used.Load() > b.limit }

// AddBusy changes the number of peers with much work under way.
func (b *Budget) AddBusy(n int) { b.busy.Add(int64(n)) }

// Busy returns that number.
func (b *Budget) Busy() int { return int(b.busy.Load()) }

// Share returns how many connections one of so many equal flows gets. It could use pairs pairs of ports, which can have most connections
// in all. A single flow gets everything. Several divide the ports, and fill them together.
func Share(pairs, most, flows int) int {
	switch {
	case flows <= 1:
		return most
	case flows < pairs:
		return max(pairs/flows, 2)
	}
	return 1
}
