package collectives

import (
	"fmt"
	"sync/atomic"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/compute/blocks"
)

// common is what a Comm and its data paths all work with: this rank's place in the group, and the means to copy, send, read and
// wait. Decisions are not among them: only the Comm swaps the group's control word.
type common struct {
	cfg           Config
	mem           Memory
	size          int
	own           *area
	controlOffset int // offset of the group's entry in the host's words

	cur   atomic.Pointer[Version]
	first atomic.Pointer[Version] // the oldest that an operation may still be in

	awaits [plan.MostLanes]atomic.Uint64 // stamp<<stampShift | the slot that a wave of its schedule waited for last

	scratch *blocks.Pool // for the scratch memory of schedules, which then stays registered; nil without RDMA

	copier    copier
	inbox     inbox
	outbox    outbox
	forwarder forwarder
	reader    reader
	waker     waker
}

// init connects the parts.
func (c *common) init() {
	c.copier.common, c.outbox.common, c.forwarder.common = c, c, c
	c.inbox = inbox{common: c, parts: map[inKey]*part{}, holds: map[inKey]struct{}{}, messages: map[messageKey]message{}}
	c.reader = reader{common: c, onCompletion: c.waker.notify}
	c.waker.common, c.waker.parking.wakes = c, make(chan struct{}, 1)
	c.waker.gen, c.waker.waiters = c.mem.Word32(c.cfg.Words, c.controlOffset+128), c.mem.Word32(c.cfg.Words, c.controlOffset+256)
}

// bind finds a local peer's area, nil if it has not made it yet.
func (c *common) bind(p *peer) (*area, error) {
	if a := p.area.Load(); a != nil {
		return a, nil
	}
	a, err := find(c.mem, p.Arena, c.cfg.Group, c.cfg.Shape)
	if err != nil {
		return nil, fmt.Errorf("rank %d and this rank disagree about the group's memory layout: %w", p.Slot, err)
	}
	if a != nil {
		p.area.Store(a)
	}
	return a, nil
}

func (c *common) stagingOf(a *area, o *Op) *stagingBuffer { return &a.staging[o.stagingIndex] }

// slotOf is the index of the slot that an operation, or that half of one, has.
func (c *common) stagingIndex(seq uint64, phase uint8) int {
	return int(seq%uint64(c.cfg.Shape.Depth))*c.cfg.Shape.Lanes + min(int(phase), c.cfg.Shape.Lanes-1)
}

// headOf is the call of a local member that has arrived.
func (c *common) headerOf(o *Op, p *peer) (h header, ok bool) {
	a, _ := c.bind(p)
	if a == nil {
		return h, false
	}
	s := c.stagingOf(a, o)
	if s.pub.Load()>>stampShift != stampOf(o.Ver.Epoch, o.Seq) {
		return h, false
	}
	h.get(s.call)
	return h, true
}

// arrive looks which members have arrived with all that we need, in rank order, and compares their calls with ours.
func (c *common) arrive(o *Op) Status {
	v, stamp := o.Ver, stampOf(o.Ver.Epoch, o.Seq)
	for o.arrived < c.size {
		p := v.peers[o.arrived]
		if p == nil || p.Rank == c.cfg.Rank {
			o.arrived++
			continue
		}
		var h header
		if p.Arena == nil {
			q := c.inbox.announced(p.Rank, o)
			if q == nil {
				return Blocked
			}
			if q.set != v.digest {
				o.Err = fmt.Errorf("operation %d: set: rank %d has another set of members for version %d than rank %d", o.Seq, p.Slot, v.Epoch, c.cfg.Slots[c.cfg.Rank])
				return Mismatch
			}
			h = q.h
			if h.digest == o.h.digest && q.reading {
				return Blocked
			}
			o.parts[p.Rank] = q
		} else {
			a, err := c.bind(p)
			if err != nil {
				o.Err = err
				return Mismatch
			}
			if a == nil {
				return Blocked
			}
			s := c.stagingOf(a, o)
			w := s.pub.Load()
			if w>>stampShift != stamp {
				return Blocked
			}
			if le.Uint64(s.call[8:]) == o.h.digest && w&sealedBit != 0 {
				o.arrived++
				o.holds = o.holds || o.Kind == Exchange && s.call[pullsAt] != 0
				continue
			}
			h.get(s.call)
			if host.Recheck(s.pub)>>stampShift != stamp {
				return Blocked
			}
			if h.digest == o.h.digest && w&sealedBit == 0 {
				return Blocked
			}
		}
		if h.digest != o.h.digest {
			o.Err = fmt.Errorf("operation %d: %s", o.Seq, o.h.differs(&h, c.cfg.Slots[c.cfg.Rank], p.Slot))
			return Mismatch
		}
		o.arrived++
	}
	return Blocked
}

// still re-checks, after the bytes were read, that every peer's word says what it said: otherwise we were excluded and
// the slots may have been used for something else.
func (c *common) stampsValid(o *Op) bool {
	stamp := stampOf(o.Ver.Epoch, o.Seq)
	for _, p := range o.Ver.locals {
		if a := p.area.Load(); a == nil || host.Recheck(c.stagingOf(a, o).pub)>>stampShift != stamp {
			return false
		}
	}
	return true
}

// misfit is a call that does not fit those of others, unless they have gone on without us meanwhile: then we have read
// anything.
func (c *common) mismatch(o *Op, err error) Status {
	if !c.stampsValid(o) {
		return Blocked
	}
	o.Err = err
	return Mismatch
}

func (c *common) wrongLength(o *Op, r, has, want int) error {
	return fmt.Errorf("operation %d: %v: length: rank %d sends %d bytes, rank %d expects %d", o.Seq, o.Kind, c.cfg.Slots[r], has, c.cfg.Slots[c.cfg.Rank], want)
}

// retains says that who completes the operation keeps what others may lack, instead of the completion hop. Not where what was read
// in a slot is passed on: the hop tells that the reader has looked at the slot's stamp again.
func (c *common) retains(o *Op) bool {
	return o.Kind.retained(int(o.h.bytes), c.cfg.Retain) && o.plan != plan.TwoLevel && !o.gpu.on
}

// inline reports whether n bytes of an operation travel in a frame. Those of a retained one always do, as it has no completion hop, and
// so do those of a schedule that pushes.
func (c *common) inline(o *Op, n int) bool {
	if o.gpu.on {
		return n == 0
	}
	return n <= c.cfg.InlineBytes || c.retains(o) || o.plan.Scheduled() && o.planner.Pushes()
}

// hasHop reports whether the operation ends with a completion hop.
func (c *common) hasHop(o *Op) bool { return (len(o.Ver.remotes) > 0 || o.holds) && !c.retains(o) }
