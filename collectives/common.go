package collectives

import (
	"fmt"
	"sync/atomic"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/compute/blocks"
)

// common is the state that a Comm shares with its data paths: this rank's position in the group, and the means to copy, send, read and
// wait. It does not include the control word, because only the Comm may decide an operation. The event loop installs versions, and any
// goroutine may read them.
type common struct {
	cfg           Config
	mem           Memory
	size          int
	own           *area
	controlOffset int // the offset of the group's entry in the control table

	cur   atomic.Pointer[Version]
	first atomic.Pointer[Version] // the oldest version in which an operation may still be running

	// for each lane of a schedule, the last wait: the operation's stamp<<stampShift | the world rank that was waited for
	awaits [plan.MostLanes]atomic.Uint64
	// the stamp of the exchange that waits for the local members before it sends anything (Blocks.BeforeSend)
	preparing atomic.Uint64

	// the last operation for which this rank has asked the remote members to send directly (ask.go)
	askedFor atomic.Uint64

	scratch *blocks.Pool // scratch memory for schedules that stays registered for RDMA between operations; nil without RDMA

	copier    copier
	inbox     inbox
	outbox    outbox
	forwarder forwarder
	reader    reader
	waker     waker
	gateway   gateway
	board     board
	hostAcks  hostAcks
}

// init sets up the embedded helpers, and gives them their references to each other.
func (c *common) init() {
	c.copier.common, c.outbox.common, c.forwarder.common = c, c, c
	c.inbox = inbox{common: c, parts: map[inKey]*part{}, holds: map[inKey]struct{}{}, messages: map[messageKey]message{},
		streams: map[inKey]*inStream{}}
	c.board.common, c.hostAcks.common = c, c
	c.gateway = gateway{common: c, offers: make([]atomic.Uint64, c.size)}
	c.reader = reader{common: c, onCompletion: c.waker.notify}
	c.waker.common, c.waker.parking.wakes = c, make(chan struct{}, 1)
	c.waker.gen, c.waker.waiters = c.mem.Word32(c.cfg.Words, c.controlOffset+128), c.mem.Word32(c.cfg.Words, c.controlOffset+256)
}

// bind returns a local peer's area, or nil if the peer has not created it yet.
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

// areaOf returns the area of this rank or of a local member, or nil if the member has not created it yet.
func (c *common) areaOf(p *peer) *area {
	if p.Rank == c.cfg.Rank {
		return c.own
	}
	a, _ := c.bind(p)
	return a
}

func (c *common) stagingOf(a *area, o *Op) *stagingBuffer { return &a.staging[o.stagingIndex] }

// stagingIndex returns the index of the staging buffer for an operation, or for one half of a pair.
func (c *common) stagingIndex(seq uint64, phase uint8) int {
	return int(seq%uint64(c.cfg.Shape.Depth))*c.cfg.Shape.Lanes + min(int(phase), c.cfg.Shape.Lanes-1)
}

// headerOf returns the call header of a local member, and whether the member has arrived.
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

// arrive advances o.arrived over the members whose contribution is complete, in rank order, and compares their calls with this rank's. It
// returns Mismatch if a call differs. Otherwise it returns Blocked, and the caller learns from o.arrived whether all have arrived.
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
			q, complete := c.inbox.announced(p.Rank, o)
			if q == nil && c.board.fetch(v, p, o.key()) {
				q, complete = c.inbox.announced(p.Rank, o)
			}
			if q == nil {
				return Blocked
			}
			if q.set != v.digest {
				o.Err = fmt.Errorf("operation %d: set: rank %d has another set of members for version %d than rank %d", o.Seq, p.Slot, v.Epoch, c.cfg.Slots[c.cfg.Rank])
				return Mismatch
			}
			h = q.h
			if h.digest == o.h.digest && !complete {
				return Blocked
			}
			o.parts[p.Rank], o.partial = q, o.partial || !h.whole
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
				o.partial = o.partial || !sentWhole(s.call)
				continue
			}
			h.get(s.call)
			if host.Recheck(s.pub)>>stampShift != stamp {
				return Blocked
			}
			if h.digest == o.h.digest && w&sealedBit == 0 {
				return Blocked
			}
			o.partial = o.partial || !h.whole
		}
		if h.digest != o.h.digest {
			o.Err = c.wrongCall(o, p, h)
			return Mismatch
		}
		o.arrived++
	}
	return Blocked
}

// stampsValid reports whether the staging buffers of all local members still have the operation's stamp. It is called after their data was
// read. If a stamp has changed, the peer has gone on without this rank, and the data may belong to another operation.
func (c *common) stampsValid(o *Op) bool {
	stamp := stampOf(o.Ver.Epoch, o.Seq)
	for _, p := range o.Ver.locals {
		if a := p.area.Load(); a == nil || host.Recheck(c.stagingOf(a, o).pub)>>stampShift != stamp {
			return false
		}
	}
	return true
}

// mismatch records err and returns Mismatch. If a peer has reused its staging buffer meanwhile, the error may come from overwritten data,
// so it returns Blocked instead.
func (c *common) mismatch(o *Op, err error) Status {
	if !c.stampsValid(o) {
		return Blocked
	}
	o.Err = err
	return Mismatch
}

func (c *common) wrongLength(o *Op, r, has, want int) error {
	err := fmt.Errorf("operation %d: %v: length: rank %d sends %d bytes, rank %d expects %d",
		o.Seq, o.Kind, c.cfg.Slots[r], has, c.cfg.Slots[c.cfg.Rank], want)
	return disagreement{err, c.cfg.Slots[r]}
}

// retains reports whether the operation skips the completion hop, because each rank keeps the data that others may lack. The TwoLevel
// algorithm never skips it. It passes on data that a rank has read from a peer's staging buffer, and only the hop proves that this rank has
// checked the stamp of that buffer afterwards.
func (c *common) retains(o *Op) bool {
	return o.Kind.retained(int(o.h.bytes), c.cfg.Retain) && o.plan != plan.TwoLevel && !o.gpu.on
}

// inline reports whether n bytes of an operation are sent inside a frame, rather than read by the receiver. A retained operation always
// sends them so, because without a completion hop the sender could not tell when the reads have ended. A schedule that pushes its data does
// too.
func (c *common) inline(o *Op, n int) bool {
	if o.gpu.on {
		return n == 0
	}
	return n <= c.cfg.InlineBytes || c.retains(o) || o.plan.Scheduled() && o.planner.Pushes()
}

// hasHop reports whether the operation ends with a completion hop. All members must have arrived.
func (c *common) hasHop(o *Op) bool {
	return (len(o.Ver.remotes) > 0 || o.holds) && !c.retains(o) && (!o.h.whole || o.partial)
}
