package rails

import (
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// MaxBudget limits a process's RDMA connections for reads and writes, as initiator and as target together. Each uses a queue pair and a
// socket. With the links to 255 peers, that makes about 1,000 queue pairs.
const MaxBudget = 768

// Need says how much a connection matters. The budget refuses the least important ones first.
type Need uint8

// The values of Need. They are part of the wire protocol.
const (
	Essential   Need = iota // some work has no other connection, so this one is never refused
	AnotherPort             // the first connection on another pair of ports
	SamePort                // a further connection on a pair of ports
)

// Budget counts the connections of one or more Sets, and the peers that compete for their ports. It is safe for concurrent use.
type Budget struct {
	limit      int64
	used, busy atomic.Int64
}

// NewBudget returns a budget of limit connections.
func NewBudget(limit int) *Budget { return &Budget{limit: int64(limit)} }

// processBudget leaves half of the limit on open files to the rest of the program.
var processBudget = sync.OnceValue(func() *Budget {
	var files unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_NOFILE, &files) != nil {
		return NewBudget(MaxBudget)
	}
	return NewBudget(int(min(files.Cur/2, MaxBudget)))
})

// Take reserves room for a connection until Release, and reports whether there was room. SamePort connections are refused once half of the
// budget is used.
func (b *Budget) Take(need Need) bool {
	used := b.used.Add(1)
	if need == Essential || need == AnotherPort && used <= b.limit || used <= b.limit/2 {
		return true
	}
	b.Release()
	return false
}

// Release undoes a successful Take.
func (b *Budget) Release() { b.used.Add(-1) }

// Tight reports whether the budget is nearly used up. Idle connections should then be closed, so that the next large transfer can use all
// its ports.
func (b *Budget) Tight() bool { return b.used.Load() > b.limit-b.limit/12 }

// Exceeded reports whether essential connections have taken the count beyond the limit.
func (b *Budget) Exceeded() bool { return b.used.Load() > b.limit }

// AddBusy adds n to the count of peers that have large transfers in progress.
func (b *Budget) AddBusy(n int) { b.busy.Add(int64(n)) }

// Busy returns the number of peers that have large transfers in progress.
func (b *Budget) Busy() int { return int(b.busy.Load()) }

// Share returns how many connections a flow gets when flows equal flows run at once. The flow could use pairs pairs of ports, with at most
// most connections in total. A single flow gets them all. Several flows divide the ports among them, and saturate them together.
func Share(pairs, most, flows int) int {
	switch {
	case flows <= 1:
		return most
	case flows < pairs:
		return max(pairs/flows, 2)
	}
	return 1
}
