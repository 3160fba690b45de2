package collectives

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/slots"
)

// Missing is the slots of whom operation seq of the version of that epoch still needs something: those that have not
// arrived, that have not published all, that have not read what this rank must overwrite, or have not said that they hold
// all where this rank has said so; in a schedule, those whom its steps wait for and those who have not announced
// their call. Of an operation that a cut has decided it is those who may hold what a lost member
// owed; an operation that a cut has undone, here or soon, misses nobody.
func (c *Comm) Missing(epoch, seq uint64, phase uint8) (s slots.Set) {
	o := &Op{Seq: seq, Phase: phase, stagingIndex: c.stagingIndex(seq, phase), Ver: c.versionOf(epoch)}
	if o.Ver == nil {
		return s
	}
	if cut, over := o.Ver.cut(); over {
		if seq <= cut {
			s = c.cur.Load().Active
			s.Del(c.cfg.Slots[c.cfg.Rank])
		}
		return s
	}
	stamp := stampOf(o.Ver.Epoch, o.Seq)
	own := c.stagingOf(c.own, o)
	mine, held := own.pub.Load(), own.hold.Load() == stamp<<stampShift|1
	for i := range c.awaits {
		if w := c.awaits[i].Load(); w>>stampShift == stamp && !held {
			s.Add(int(w & (1<<stampShift - 1)))
		}
	}
	chunks := 0 // of ours that everybody must have read before we can publish more, or seal
	if mine>>stampShift == stamp && mine&sealedBit == 0 {
		chunks = int(mine >> 1 & maxChunks)
		if own.origin.Load() == 0 {
			chunks -= c.cfg.Shape.ringSize() - 1
		}
	}
	for r, p := range o.Ver.peers {
		if p == nil || r == c.cfg.Rank {
			continue
		}
		if p.Arena == nil {
			if !held && p.done.Load() < seq && c.inbox.lookup(r, o.Ver.Epoch, o.Seq, phase) == nil || held && !c.inbox.holdFrom(r, o.Ver.Epoch, o.Seq, o.Phase) {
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

// Arrived is the highest sequence at which this rank has arrived, in the version that the operation is in. One that waits
// for a slot, until the others have told that they are done with what it held, has arrived: nobody waits for its program.
func (c *Comm) Arrived() (seq uint64) {
	done := c.own.done.Load()
	seq = done
	for i := range len(c.own.staging) + 1 {
		st := c.entered.Load()
		if i < len(c.own.staging) {
			st = c.own.staging[i].pub.Load() >> stampShift
		}
		for v := c.first.Load(); v != nil; v = v.next.Load() {
			cut, over := v.cut()
			for k := done + 1; k <= done+uint64(c.cfg.Shape.Depth); k++ {
				if st == stampOf(v.Epoch, k) && (!over || k <= cut) {
					seq = max(seq, k)
				}
			}
		}
	}
	return c.Reached(seq)
}

// Members lists the members of a version.
func (c *Comm) Members(v *Version) (ms []Member) {
	for _, p := range v.peers {
		if p != nil {
			ms = append(ms, p.Member)
		}
	}
	return ms
}

// Member is the member of the last version with that rank, if it is active.
func (c *Comm) Member(rank int) (m Member, ok bool) {
	if p := c.Current().peers[rank]; p != nil {
		return p.Member, true
	}
	return m, false
}

// Cores shows the members of this host on which core this rank waits in operation seq. It appends, in rank order, that one (at
// index mine) and those of the others that have waited lately.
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

// CoresEvery is for how many operations what Cores has shown may be taken to hold.
const CoresEvery = 16

// LastOfCore says that all who shared this rank's core at the last call of Cores wait in the same operation, with nothing to do.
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

// Who sleeps says so, looks once more, and sleeps unless the generation has changed meanwhile. Who has changed what others wait
// for looks whether anybody sleeps; if so he changes the generation, wakes all, and takes back that somebody sleeps, unless it
// has been said again. So when a nudge is over nobody sleeps who looked before it began, whoever of the others was stopped or
// died at whatever place: what one has not done yet the next one does. (Each saying makes the word another, so that nobody
// takes back what he has not heard.)

// Sleep waits until something changes in the group, for at most d. The caller has seen a Step that was Blocked; check
// steps once more after we have said that somebody sleeps, and returns true if there is something to do after all.
func (c *Comm) Sleep(d time.Duration, check func() bool) { c.waker.await(d, check) }

// waker lets the driver sleep, and wakes the sleepers of the host.
type waker struct {
	*common
	gen, waiters Word32
	retryDelay   atomic.Int64 // see again
	parking      parking
}

func (wk *waker) await(d time.Duration, check func() bool) {
	if wk.park(d, check) {
		return
	}
	g := wk.gen.Load()
	for s := wk.waiters.Load(); !wk.waiters.CompareAndSwap(s, (s|1)+2); {
		s = wk.waiters.Load()
	}
	wk.retryDelay.Store(0)
	if check() {
		return
	}
	wk.mem.Wait(wk.gen, g, wk.limitSleep(d))
}

// untilAgain shortens a sleep to what the last step has asked for.
func (wk *waker) limitSleep(d time.Duration) time.Duration {
	if soon := wk.retryDelay.Load(); soon != 0 {
		return min(d, time.Duration(soon))
	}
	return d
}

// again has a caller who is about to sleep step again within d, though nobody wakes it.
func (wk *waker) retryWithin(d time.Duration) {
	if soon := wk.retryDelay.Load(); soon == 0 || int64(d) < soon {
		wk.retryDelay.Store(int64(d))
	}
}

// fullWait: nobody tells us when a link has room again.
const fullWait = time.Millisecond

// nudge wakes everybody of this host who may sleep in the group.
func (wk *waker) wakeWaiters() {
	if s := wk.waiters.Load(); s&1 != 0 {
		wk.wake(s)
	}
}

// Wake is nudge for rare events: it does not rely on what others have said.
func (c *Comm) Wake() {
	c.waker.parking.wake()
	c.waker.wake(c.waker.waiters.Load())
}

func (wk *waker) wake(seen uint32) {
	wk.gen.Add(1)
	wk.mem.Wake(wk.gen)
	wk.waiters.CompareAndSwap(seen, seen&^1)
}
