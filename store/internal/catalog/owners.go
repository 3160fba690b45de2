package catalog

import (
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
)

// slowTime is how long an owner may leave a Sync unanswered before new objects avoid it.
const slowTime = time.Second

// A command that is in a socket's buffer reaches its owner even if the master is killed. So a put is answered at once while at most window
// bytes are unconfirmed, which any socket can buffer. commandBytes and writeBytes estimate how much of the buffer a command and a write
// take.
const (
	window       = 64 << 10
	commandBytes = 96
	writeBytes   = 768
)

// Sink carries commands to an owner. Send copies the message. Neither call blocks.
type Sink interface {
	Send(*protocol.Message)
	Flush()
	Close()
}

// Owner is the master's record of one connection on which a client contributes segments. A client has one for its memory and one for each
// disk.
type Owner struct {
	sink     Sink
	number   uint64
	host     uint64
	hostname string
	address  []byte
	minor    protocol.Minor
	segments map[protocol.ID]*segment
	faults   map[string]protocol.DiskHealth // the health of all disks of its client, by path
	name     string                         // the name of its client
	prompt   prompt                         // of the objects that it has reported, whose real prompts are unknown

	sent, synced uint64 // the numbers of the last Sync sent and the last one answered
	syncs        []pendingSync
	drops        []ref // the replicas whose Drop it has not confirmed, oldest first; 0 for those of a segment that has left
	dropsAwaited int   // how many of those drops the pending Syncs cover
	heard, asked time.Duration

	replacing, settled uint64 // the highest versions that were sent to it with Piece.Replaces, and with Settled

	queued, covered, confirmed int // bytes of commands: in total, up to the last Sync sent, and up to the last one answered

	reads uint64 // a decaying sum of the bytes that readers were sent to it for

	memoryLoad, diskLoad        load
	extraLoad                   load // apart from memoryLoad, so that extras hold up no repair or drain
	needSync, dirty, slow, gone bool
	silent                      bool // it is slow, and has sent nothing for slowTime either
}

// pendingSync is a Sync that an owner has not answered yet, with the drops and command bytes that the answer will confirm.
type pendingSync struct {
	drops  int
	queued int
	stamp  uint64 // the ledger's stamp, if all drops up to it had been sent, and otherwise 0
	sent   time.Duration
}

// Mark is a position in the stream of commands to an owner. It is reached when the owner answers the Sync that follows it.
type Mark struct {
	owner    *Owner
	sync     uint64
	Required bool // keep waiting for the mark even if the owner is slow
}

// Reached reports whether the owner has carried out the commands before the mark. final is true if there is no point in waiting longer.
func (m Mark) Reached() (reached, final bool) {
	reached = m.owner.synced >= m.sync
	return reached, reached || m.owner.gone || m.owner.slow && !m.Required
}

// Owners holds the connected owners and their segments.
type Owners struct {
	c        *Catalog
	all      map[*Owner]bool
	attached uint64
	dirty    []*Owner
	scratch  protocol.Message
	keys     []Key // scratch space for HandleAll

	byNumber       []*segment // indexed by segment number; nil for segments that have left
	byID           map[protocol.ID]*segment
	mounted, disks []*segment
	leaving        []*segment
	purgeStep      int  // how many replicas purgeSome frees in one call
	anySilent      bool // some owner was silent at the last tick

	awaited   map[*ledger.Segment]bool // the segments that a new master waits for before it serves calls; nil afterwards
	recovered bool                     // that wait has ended, and all mounts that had begun have finished
	reported  int64                    // the number of pieces that owners have reported
	dropped   []Dropped
	stale     error
	collected time.Duration
	givenUp   []ledger.Expired
}

func (x *Owners) init(c *Catalog) {
	x.c, x.all, x.byID, x.byNumber, x.awaited = c, map[*Owner]bool{}, map[protocol.ID]*segment{}, []*segment{nil}, map[*ledger.Segment]bool{}
	x.purgeStep = scanStep
	for _, s := range c.ledger.Absent() {
		x.awaited[s] = true
	}
	x.checkRecovery()
}

// Attach adds an owner. address is its encoded endpoint.Address, and host is equal for the owners of a machine.
func (x *Owners) Attach(sink Sink, address []byte, host uint64, hostname string, minor protocol.Minor) *Owner {
	x.attached++
	w := &Owner{
		sink: sink, number: x.attached, host: host, hostname: hostname, address: address, minor: minor, segments: map[protocol.ID]*segment{},
		heard: x.c.now, asked: x.c.now, memoryLoad: load{batched: minor >= protocol.MinorDisks},
	}
	w.extraLoad = w.memoryLoad
	w.prompt = x.c.prompts.start(mixed)
	x.all[w] = true
	return w
}

// SetName sets the name of an owner's client, under which the disks that it could not mount are listed.
func (w *Owner) SetName(name string) { w.name = name }

// Detach removes an owner whose connection has ended. Its segments are away.
func (x *Owners) Detach(w *Owner) {
	if w.gone {
		return
	}
	w.gone = true
	delete(x.all, w)
	for _, s := range w.segments {
		x.leave(s, false)
	}
	w.sink.Close()
}

// message fills in and returns the scratch message, which is valid until the next command is built.
func (x *Owners) message(op protocol.Op, s *segment) *protocol.Message {
	x.scratch.Op, x.scratch.Segment = op, s.ID
	return &x.scratch
}

func (x *Owners) send(w *Owner, m *protocol.Message) {
	w.sink.Send(m)
	w.queued += commandBytes
	if m.Op == protocol.Add || m.Op == protocol.Fetch {
		w.queued += len(m.Piece.Tenant) + len(m.Piece.Key)
		if m.Piece.Replaces {
			w.replacing = max(w.replacing, m.Piece.Version)
		}
	}
	x.flushLater(w)
}

func (x *Owners) flushLater(w *Owner) {
	if !w.dirty {
		w.dirty, x.dirty = true, append(x.dirty, w)
	}
}

// mark requests a Sync after the commands queued so far, and returns its number.
func (x *Owners) mark(w *Owner) uint64 {
	w.needSync = true
	x.flushLater(w)
	return w.sent + 1
}

// Flush appends to sinks those that have queued commands, and returns the result. The caller must flush them before it answers the current
// request, and may do so without holding its lock.
func (c *Catalog) Flush(sinks []Sink) []Sink {
	x := &c.Owners
	for _, w := range x.dirty {
		w.queued += writeBytes
		if w.needSync || w.queued-w.covered > window/3 {
			p := pendingSync{drops: len(w.drops) - w.dropsAwaited, queued: w.queued, sent: c.now}
			w.covered = w.queued
			if c.Rounds.deferredDrops == 0 {
				p.stamp = c.ledger.Stamp()
			}
			w.sent, w.asked, w.syncs, w.dropsAwaited = w.sent+1, c.now, append(w.syncs, p), len(w.drops)
			x.scratch.Op, x.scratch.Number = protocol.Sync, w.sent
			w.sink.Send(&x.scratch)
		}
		w.needSync, w.dirty, sinks = false, false, append(sinks, w.sink)
	}
	x.dirty = x.dirty[:0]
	return sinks
}

// HandleAll calls Handle for several reports. It first prefetches the keys of their pieces, so that the cache misses overlap.
func (x *Owners) HandleAll(w *Owner, reports []protocol.Message) error {
	x.keys = x.keys[:0]
	for i := range reports {
		if p := &reports[i].Piece; reports[i].Op == protocol.Holds {
			x.keys = append(x.keys, Key{Hash: ledger.KeyHash(ledger.TenantHash(p.Tenant), p.Key)})
		}
	}
	x.c.Prefetch(x.keys)
	for i := range reports {
		if err := x.Handle(w, &reports[i]); err != nil {
			return err
		}
	}
	return nil
}

// Handle processes a report from an owner. After an error the caller must detach the owner.
func (x *Owners) Handle(w *Owner, m *protocol.Message) error {
	w.heard, w.silent = x.c.now, false
	if w.gone {
		return protocol.ErrExpired
	}
	switch s := w.segments[m.Segment]; {
	case m.Op == protocol.Synced:
		return x.synced(w, m.Number)
	case m.Op == protocol.Mount:
		return x.mount(w, m)
	case m.Op == protocol.Unmount:
		if s != nil {
			x.leave(s, true)
		}
		x.send(w, &protocol.Message{Op: protocol.Unmounted, Segment: m.Segment})
	case m.Op == protocol.Faulty:
		w.noteFault(m.Disk)
	case s == nil, x.stale != nil:
	case m.Op == protocol.Located:
		x.c.ledger.SetPath(s.Segment, m.Disk.Path)
	case m.Op == protocol.Revised:
		x.c.ledger.Confirm(s.Segment, m.Number, m.Number == s.witness.record)
	case m.Op == protocol.Holds && s.state == reporting:
		return x.c.adopt(s, &m.Piece)
	case m.Op == protocol.Mounted && s.state == reporting:
		x.finishReport(s)
	case m.Op == protocol.Fetched:
		x.c.copier.fetched(s, m.Piece.PieceID, m.Status)
	case m.Op == protocol.Damaged:
		x.c.dropDamaged(s, &m.Piece)
	case m.Op == protocol.Fenced:
		x.fenced(s, m)
	default:
		return fmt.Errorf("%w: an owner has sent message %d out of turn", protocol.ErrInvalid, m.Op)
	}
	return nil
}

func (x *Owners) synced(w *Owner, number uint64) error {
	if number != w.synced+1 || len(w.syncs) == 0 {
		return fmt.Errorf("%w: an owner has answered a Sync that was not sent", protocol.ErrInvalid)
	}
	c, p := x.c, w.syncs[0]
	for _, rid := range w.drops[:p.drops] {
		if rid == 0 {
			continue
		}
		r := c.replicas.At(rid)
		id := r.object
		if c.segmentOf(r).Disk || c.objects.At(id).readers == 0 {
			c.release(rid)
		} else {
			c.linger(rid)
		}
		c.update(id)
	}
	w.synced, w.confirmed, w.syncs = number, p.queued, slices.Delete(w.syncs, 0, 1)
	w.drops, w.dropsAwaited = slices.Delete(w.drops, 0, p.drops), w.dropsAwaited-p.drops
	for _, s := range w.segments {
		if s.state == confirming && number >= s.readySync {
			x.confirmReport(s)
		}
		if s.state == ready && number >= s.readySync && p.stamp != 0 {
			c.ledger.CaughtUp(s.Segment, p.stamp)
		}
	}
	x.setSlow(w, x.overdue(w))
	return nil
}

func (x *Owners) overdue(w *Owner) bool {
	return len(w.syncs) > 0 && x.c.now-w.syncs[0].sent > slowTime
}

func (x *Owners) setSlow(w *Owner, slow bool) {
	if w.slow != slow {
		w.slow = slow
		for _, s := range w.segments {
			x.c.placer.refresh(s)
		}
	}
}

// PrepareStop sends the owners what they need to save their memory to their disks without a master. Call it just before the master stops.
// It returns a ticket that is final once the owners have answered, or are slow.
func (x *Owners) PrepareStop() uint64 {
	x.tellSettled()
	for w := range x.all {
		x.c.Rounds.next.await(x.c, w) // any command tells the owner that it was still part of the pool at this time
	}
	return x.c.Rounds.ticket(needOwners)
}

// tellSettled tells the owners which replacements have become final, so that they can save those pieces without a master.
func (x *Owners) tellSettled() {
	settled := x.c.Rounds.settled
	for w := range x.all {
		if w.minor >= protocol.MinorDrains && w.settled < min(w.replacing, settled) {
			w.settled = settled
			x.send(w, &protocol.Message{Op: protocol.Settled, Number: settled})
		}
	}
}

// GivenUp returns the absent segments that have been given up since the last call, for the log.
func (x *Owners) GivenUp() (segments []ledger.Expired) {
	segments, x.givenUp = x.givenUp, nil
	return segments
}

func (x *Owners) tick() {
	c, ttl := x.c, x.c.policy.ClientTTL
	x.anySilent = false
	x.tellSettled()
	for w := range x.all {
		switch {
		case len(w.syncs) > 0 && c.now-max(w.heard, w.syncs[0].sent) > ttl:
			x.Detach(w)
		case x.overdue(w):
			x.setSlow(w, true)
			w.silent = c.now-w.heard > slowTime
			x.anySilent = x.anySilent || w.silent
		case len(w.syncs) == 0 && c.now-w.asked > min(ttl/5, time.Second):
			x.mark(w)
		}
	}
	x.checkRecovery()
	if c.now-x.collected > 200*time.Millisecond && x.stale == nil {
		x.collected = c.now
		x.tellRevision(len(x.mounted))
		for _, s := range c.ledger.Collect(c.now, x.away) {
			x.giveUp(s.Segment)
			x.givenUp = append(x.givenUp, s)
			c.counters.SegmentsGivenUp++
		}
	}
}
