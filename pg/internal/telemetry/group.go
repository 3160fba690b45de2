package telemetry

import (
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/observe/metrics"
	"github.com/serry-project/serry/pg/internal/flight"
)

// Group counts and records the operations of one group.
//
// An operation is traced when it is issued, when it begins to wait, and when it ends. One that completes at once is recorded only at its
// end, and only every 16th of those reads the clock. The others get the time of the previous operation. Reading the clock for each would
// slow an 8-byte all_reduce from 415 to 505 ns. The CPU's cycle counter is faster, but would need calibration and a fallback. Operations
// that wait are always timed. With metrics, which need durations, every operation reads the clock twice.
type Group struct {
	counters *metrics.Lane
	log      *flight.Group
	now      func() time.Duration
}

const clockEvery = 16

// GroupConfig describes a group in its first version.
type GroupConfig struct {
	ID      uint64
	World   bool // the group is the world's, which has all ranks
	Timeout time.Duration
	Epoch   uint64
	Size    int
	Active  fault.Set
	Now     func() time.Duration
}

// NewGroup returns the telemetry of a new group.
func NewGroup(m *Metrics, r *Recorder, cfg GroupConfig) Group {
	name := ""
	if cfg.World {
		name = "world"
	}
	return Group{m.counters.Lane(cfg.World), r.flight.Load().Group(cfg.ID, name, cfg.Timeout, cfg.Epoch, cfg.Size, cfg.Active), cfg.Now}
}

// On reports whether anything is counted or recorded.
func (g *Group) On() bool { return g.counters != nil || g.log != nil }

// Version records a new version of the group.
func (g *Group) Version(epoch uint64, size int, active fault.Set) {
	if g.log != nil {
		g.log.Version(epoch, size, active)
	}
}

// Close ends the record of the group.
func (g *Group) Close() { g.log.Close() }

// Trace holds the telemetry of a collective operation while it runs.
type Trace struct {
	Pending bool // the operation did not end at once, and has been recorded as begun
	issued  time.Duration
	at      flight.Index
}

// Issue begins the trace of an operation.
func (g *Group) Issue() (t Trace) {
	if g.counters != nil {
		t.issued = g.now()
	}
	return t
}

// Pending records an operation that has not ended at once.
func (g *Group) Pending(t *Trace, c *flight.Call, epoch uint64) {
	t.Pending = true
	if t.issued == 0 {
		t.issued = g.now()
	}
	if g.log != nil {
		t.at = g.log.Begin(c, epoch, t.issued)
	}
}

// Waiting records that a pending operation has begun to wait for other ranks.
func (g *Group) Waiting(t Trace, epoch uint64, since time.Duration) {
	g.log.Started(t.at, epoch, since)
}

// Waited records the ranks that a pending operation is waiting for.
func (g *Group) Waited(t Trace, missing fault.Set) { g.log.Waited(t.at, missing) }

// End counts and records the end of an operation.
func (g *Group) End(t *Trace, c *flight.Call, out ops.Outcome, epoch uint64) {
	var now time.Duration
	if t.Pending || g.counters != nil || c.Seq%clockEvery == 0 {
		now = g.now()
	}
	g.counters.Ended(c.Op, out, c.In, now-t.issued)
	if t.Pending {
		g.log.End(t.at, out, epoch, now)
	} else if g.log != nil {
		g.log.Ended(c, out, epoch, now)
	}
}

// Local is the trace of a send, a receive or a Boundary. Unlike collectives, these have no sequence number in the group.
type Local struct {
	op    ops.Op
	given int // the size of the input, in bytes
	begin time.Duration
	at    flight.Index
}

// BeginLocal begins a Local trace. c.Seq identifies the operation: it is a tag, or the number of a Boundary.
func (g *Group) BeginLocal(c *flight.Call, epoch uint64, now time.Duration) Local {
	l := Local{op: c.Op, given: c.In, begin: now}
	if g.On() {
		l.at = g.log.Begin(c, epoch, now)
	}
	return l
}

// EndLocal counts and records the end of a Local trace.
func (g *Group) EndLocal(l Local, out ops.Outcome, epoch uint64) {
	if g.On() {
		now := g.now()
		g.log.End(l.at, out, epoch, now)
		g.counters.Ended(l.op, out, l.given, now-l.begin)
	}
}

// PassedBoundary counts a Boundary at which no joiner was waiting.
func (g *Group) PassedBoundary() { g.counters.Ended(ops.Boundary, ops.OK, 0, 0) }
