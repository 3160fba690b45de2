package collectives

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/slots"
)

// Missing returns the world ranks for which operation seq of the given epoch is waiting. A rank is missing if it has not arrived, has not
// published everything, has not read a chunk that this rank must overwrite, or has not joined a completion hop that this rank is in. In a
// schedule, it is missing if a step waits for it, or if it has not announced its call.
//
// With gateways, the result may include ranks that have arrived, until this rank has asked them (ask.go).
//
// For an operation at or below a cut, the result is all other current members, since any of them may hold a lost member's data. For an
// operation above a cut, it is empty.
func (c *Comm) Missing(epoch, seq uint64, phase uint8) slots.Set {
	return c.missing(epoch, seq, phase, false)
}

// Unserved is like Missing, for an Exchange between hosts. It has all ranks that have not joined the completion
// hop, even if this rank is not in it yet. A missing rank may be waiting for one of them in the background.
func (c *Comm) Unserved(epoch, seq uint64, phase uint8) slots.Set {
	return c.missing(epoch, seq, phase, true)
}

func (c *Comm) missing(epoch, seq uint64, phase uint8, inHop bool) (s slots.Set) {
	o := &Op{Seq: seq, Phase: phase, stagingIndex: c.stagingIndex(seq, phase), Ver: c.versionOf(epoch)}
	if o.Ver == nil {
		return s
	}
	if cut, ended := o.Ver.cut(); ended {
		if seq <= cut {
			s = c.cur.Load().Active
			s.Del(c.cfg.Slots[c.cfg.Rank])
		}
		return s
	}
	stamp := stampOf(o.Ver.Epoch, o.Seq)
	own := c.stagingOf(c.own, o)
	mine, held := own.pub.Load(), inHop || own.hold.Load() == stamp<<stampShift|1
	for i := range c.awaits {
		if w := c.awaits[i].Load(); w>>stampShift == stamp && !held {
			s.Add(int(w & (1<<stampShift - 1)))
		}
	}
	chunks := 0 // the number of this rank's chunks that all peers must have read before it can publish more, or seal
	if mine>>stampShift == stamp && mine&sealedBit == 0 {
		chunks = int(mine >> 1 & maxChunks)
		if own.origin.Load() == 0 {
			chunks -= c.cfg.Shape.ringSize() - 1
		}
	}
	preparing := !inHop && c.preparing.Load() == stamp
	for r, p := range o.Ver.peers {
		if p == nil || r == c.cfg.Rank {
			continue
		}
		if p.Arena == nil {
			if preparing {
				continue // a remote relay may be holding its frame back too, and the two would look like a deadlock
			}
			lacksPart := !held && p.done.Load() < seq && c.inbox.lookup(r, epoch, seq, phase) == nil
			if lacksPart && !c.board.fetch(o.Ver, p, o.key()) || held && !c.remoteHolds(o.Ver, p, o.key()) {
				s.Add(p.Slot)
			}
		} else if a, _ := c.bind(p); a == nil {
			s.Add(p.Slot)
		} else {
			q := c.stagingOf(a, o)
			pub, ack := q.pub.Load(), q.ack.Load()
			if mine == o.lends() && pub == mine && q.got.Load() == mine {
				continue
			}
			if pub>>stampShift != stamp || pub&sealedBit == 0 || ack>>stampShift == stamp && int(ack>>1&maxChunks) < chunks ||
				held && q.hold.Load() != stamp<<stampShift|1 {
				s.Add(p.Slot)
			}
		}
	}
	return s
}

// LongestDeadline returns the largest Deadline among the ranks that have arrived at an operation.
func (c *Comm) LongestDeadline(o *Op) time.Duration {
	longest := o.Deadline
	for _, p := range o.Ver.locals {
		if h, ok := c.headerOf(o, p); ok {
			longest = max(longest, time.Duration(h.deadline))
		}
	}
	return max(longest, c.inbox.longestDeadline(o))
}

// Arrived returns the highest operation at which this rank has arrived, ignoring attempts that a cut has undone. An operation that waits
// for its staging buffer counts, because the delay is not the fault of this rank's program. One that was passed to Withhold does not.
func (c *Comm) Arrived() (seq uint64) {
	done := c.own.done.Load()
	seq = done
	for i := range len(c.own.staging) + 1 {
		st := c.entered.Load()
		if i < len(c.own.staging) {
			st = c.own.staging[i].pub.Load() >> stampShift
		}
		for v := c.first.Load(); v != nil; v = v.next.Load() {
			cut, ended := v.cut()
			for k := done + 1; k <= done+uint64(c.cfg.Shape.Depth); k++ {
				if st == stampOf(v.Epoch, k) && (!ended || k <= cut) {
					seq = max(seq, k)
				}
			}
		}
	}
	return c.Reached(seq)
}

// Members lists the members of a version.
func (c *Comm) Members(v *Version) (ms []Member) { return v.members() }

func (v *Version) members() (ms []Member) {
	for _, p := range v.peers {
		if p != nil {
			ms = append(ms, p.Member)
		}
	}
	return ms
}

// Member returns the member with this rank in the current version, and whether the rank is active.
func (c *Comm) Member(rank int) (m Member, ok bool) {
	if p := c.Current().peers[rank]; p != nil {
		return p.Member, true
	}
	return m, false
}

// Cores publishes the core on which this rank waits in operation seq. It appends that core, and those of the local members that have waited
// recently, to cores in rank order. mine is the index of this rank's core.
func (c *Comm) Cores(cores []int, core int, seq uint64) (_ []int, mine int) {
	c.own.core.Store(seq<<16 | uint64(uint16(core+1)))
	c.coreSharers = c.coreSharers[:0]
	for _, p := range c.cur.Load().locals {
		if a := p.area.Load(); a != nil {
			w := a.core.Load()
			lately := uint16(w) != 0 && w>>16+2*CoresEvery >= seq
			if !lately || uint16(w) == uint16(core+1) {
				c.coreSharers = append(c.coreSharers, p.Rank)
			}
			if lately {
				cores = append(cores, int(uint16(w))-1)
				if p.Rank < c.cfg.Rank {
					mine++
				}
			}
		}
	}
	return slices.Insert(cores, mine, core), mine
}

// CoresEvery is the number of operations for which a core that Cores has published is assumed to be current.
const CoresEvery = 16

// LastOfCore reports whether all other ranks on this rank's core are waiting idly in the same operation, so that yielding to them is
// useless. It uses the cores from the last call of Cores.
func (c *Comm) LastOfCore(o *Op) bool {
	if len(c.coreSharers) == 0 || !o.single || o.published == 0 || len(o.Ver.remotes) > 0 {
		return false
	}
	for _, r := range c.coreSharers {
		if p := o.Ver.peers[r]; p != nil {
			if a := p.area.Load(); a == nil || c.stagingOf(a, o).pub.Load()>>stampShift != stampOf(o.Ver.Epoch, o.Seq) {
				return false
			}
		}
	}
	return c.paths.staging.allSingle(o)
}

// A waiter reads the futex word gen, sets the waiter flag, checks once more for work, and sleeps unless gen has changed. A rank that has
// made progress tests the flag. If it is set, the rank increments gen, wakes all waiters, and clears the flag.
//
// The flag is cleared last. A waker that cleared it first and was then stopped would leave a peer asleep, while other ranks see no waiter.
// Each waiter also increments a counter in the flag's word, so a delayed waker cannot clear the flag of a later waiter. When wakeWaiters
// returns, no waiter that checked before the call is still asleep, wherever other processes have stopped or died.

// Sleep waits until something changes in the group, for at most d. Call it after Step has returned Blocked. Sleep registers the waiter and
// then calls check, which should step once more, and return true if there is no need to sleep.
func (c *Comm) Sleep(d time.Duration, check func() bool) { c.waker.await(d, check) }

// waker puts the driver to sleep, and wakes the group's waiters on this host. Any goroutine may wake them.
type waker struct {
	*common
	gen, waiters Word32
	retryDelay   atomic.Int64 // see retryWithin
	parking      parking
	asleep       atomic.Bool // a goroutine of this process may be waiting on gen
}

func (wk *waker) await(d time.Duration, check func() bool) {
	if wk.park(d, check) {
		return
	}
	g := wk.gen.Load()
	for s := wk.waiters.Load(); !wk.waiters.CompareAndSwap(s, (s|1)+2); {
		s = wk.waiters.Load()
	}
	wk.asleep.Store(true)
	wk.retryDelay.Store(0)
	if check() {
		return
	}
	if m, ok := wk.mem.(selectiveMemory); ok && len(wk.cur.Load().remotes) > 0 {
		m.WaitBits(wk.gen, g, wk.bit(), wk.limitSleep(d))
		return
	}
	wk.mem.Wait(wk.gen, g, wk.limitSleep(d))
}

// limitSleep shortens a sleep to the delay that the last step passed to retryWithin.
func (wk *waker) limitSleep(d time.Duration) time.Duration {
	if soon := wk.retryDelay.Load(); soon != 0 {
		return min(d, time.Duration(soon))
	}
	return d
}

// retryWithin limits the next sleep to d. A step calls it when it waits for something that will not wake the driver, such as room in a
// link.
func (wk *waker) retryWithin(d time.Duration) {
	if soon := wk.retryDelay.Load(); soon == 0 || int64(d) < soon {
		wk.retryDelay.Store(int64(d))
	}
}

// fullWait is the delay before a send on a full link is retried. A link does not signal that it has room again.
const fullWait = time.Millisecond

// wakeWaiters wakes the group's waiters on this host, if the waiter flag is set.
func (wk *waker) wakeWaiters() {
	if s := wk.waiters.Load(); s&1 != 0 {
		wk.wake(s)
	}
}

// Wake wakes all of the group's waiters on this host. It is for rare events, and does not rely on the waiter flag.
func (c *Comm) Wake() {
	c.waker.parking.wake()
	c.waker.wake(c.waker.waiters.Load())
}

func (wk *waker) wake(seen uint32) {
	wk.gen.Add(1)
	wk.mem.Wake(wk.gen)
	wk.waiters.CompareAndSwap(seen, seen&^1)
}
