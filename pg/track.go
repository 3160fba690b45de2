package pg

import (
	"context"
	"errors"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/flight"
	"github.com/serry-project/serry/internal/metrics"
	"github.com/serry-project/serry/internal/ops"
)

// track is where the operations of one group are counted, if somebody has asked for metrics, and remembered.
//
// Each is tracked where it is issued (trackIssue), begins to wait (trackWait) and ends (trackEnd). One that ends after a few
// looks at the others is remembered at its end alone, and as a reading of the clock would cost a fifth of it on two ranks,
// only each 16th has one: the recorder gives the others the time of the one before. If durations are wanted, all have two.
type track struct {
	on   bool
	lane *metrics.Lane
	log  *flight.Group
}

// brief is how many looks an operation may take to count as one that ended at once: a few microseconds.
const brief = 64

const clockEvery = 16

func (w *World) newTrack(g *Group, v *collectives.Version) track {
	size, name := len(g.slots), ""
	if g.id == worldID {
		size, name = w.view.Size, "world"
	}
	t := track{lane: w.watch.counters.Lane(g.id == worldID), log: w.watch.recorder.Group(g.id, name, g.opts.Timeout, v.Epoch, size, v.Active)}
	t.on = t.lane != nil || t.log != nil
	return t
}

// tracked is what a Work keeps for that.
type tracked struct {
	noted  bool // trackIssue was here: it did not end at once
	issued time.Duration
	at     flight.Index
}

// trackIssue remembers an operation that has not ended at once.
func (g *Group) trackIssue(w *Work) {
	if w.noted || !g.track.on {
		return
	}
	w.noted = true
	if w.issued == 0 {
		w.issued = g.w.ground.Now()
	}
	if g.track.log != nil {
		var c flight.Call
		w.describe(&c)
		w.at = g.track.log.Begin(&c, w.op.Ver.Epoch, w.issued)
	}
}

func (w *Work) describe(c *flight.Call) {
	o := &w.op
	c.Seq, c.Op, c.DType, c.Peer, c.In = o.Seq, w.what(), o.DType, o.Root, w.given()
	_, c.Out = o.Bytes()
	parts := o.OutParts
	if o.Kind == collectives.ReduceScatter || o.Kind == collectives.Scatter {
		parts = o.InParts
	}
	if o.Kind != collectives.AllToAll {
		for r := 1; r < min(w.g.Size(), len(parts)); r++ {
			c.Uneven = c.Uneven || parts[r] != parts[0]
		}
	}
}

func (g *Group) trackWait(w *Work, now time.Duration) {
	if g.track.on {
		g.trackIssue(w)
		g.track.log.Started(w.at, w.op.Ver.Epoch, now)
	}
}

func (g *Group) trackEnd(w *Work) {
	out, now := outcomeOf(w.err), time.Duration(0)
	if w.noted || g.track.lane != nil || w.op.Seq%clockEvery == 0 {
		now = g.w.ground.Now()
	}
	g.track.lane.Ended(w.what(), out, w.given(), now-w.issued)
	if w.noted {
		g.track.log.End(w.at, out, w.op.Ver.Epoch, now)
	} else if g.track.log != nil {
		var c flight.Call
		w.describe(&c)
		g.track.log.Ended(&c, out, w.op.Ver.Epoch, now)
	}
}

func (w *Work) what() ops.Op {
	if w.pair != nil {
		return ops.Exchange
	}
	return ops.Op(w.op.Kind)
}

// given is the bytes that this rank gives.
func (w *Work) given() int {
	if w.pair == nil || w.pair.single {
		return w.op.Given()
	}
	n := w.pair.half.Given()
	if w.pair.combining {
		n += w.op.Given()
	}
	return n
}

// outcomeOf is how an operation with that error has ended.
func outcomeOf(err error) ops.Outcome {
	if err == nil {
		return ops.OK
	}
	var lost *RankLost
	var source *collectives.ErrSourceLost
	switch {
	case errors.As(err, &lost):
		return ops.RankLost
	case errors.As(err, &source):
		return ops.SourceLost
	case errors.Is(err, ErrFailed):
		return ops.Failed
	case errors.Is(err, ErrEvicted):
		return ops.Evicted
	case errors.Is(err, ErrNoQuorum):
		return ops.NoQuorum
	case errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, ErrClosed):
		return ops.Late
	}
	return ops.Closed
}

// local is a Send, a Recv or a Boundary under way: they have no place in the order of the group.
type local struct {
	op    ops.Op
	given int // bytes
	begin time.Duration
	at    flight.Index
}

// trackLocal tracks one from its begin. seq is whatever tells it apart: its tag or its number.
func (g *Group) trackLocal(op ops.Op, peer int, seq uint64, in, out int, begin time.Duration) (l local) {
	l = local{op: op, given: in, begin: begin}
	if g.track.on {
		l.at = g.track.log.Begin(&flight.Call{Seq: seq, Op: op, Peer: peer, In: in, Out: out}, g.p2p.at.Load().epoch, begin)
	}
	return l
}

func (g *Group) trackLocalEnd(l *local, err error) {
	g.trackLocalDone(l, err)
	if err != nil {
		g.w.watch.dumps.wait()
	}
}

// trackLocalDone is trackLocalEnd for who must not wait.
func (g *Group) trackLocalDone(l *local, err error) {
	if g.track.on {
		now, out := g.w.ground.Now(), outcomeOf(err)
		g.track.log.End(l.at, out, g.p2p.at.Load().epoch, now)
		g.track.lane.Ended(l.op, out, l.given, now-l.begin)
	}
}

// install ends a version of the group.
func (g *Group) install(in *fault.Install, c fault.Cut, ms []collectives.Member) {
	if g.track.log != nil {
		var active Set
		for _, m := range ms {
			active.Add(m.Slot)
		}
		size := len(g.slots)
		if g.id == worldID {
			size = in.View.Size
		}
		g.track.log.Version(in.View.Epoch, size, active)
	}
	g.comm.Install(in.View.Epoch, c.Seq, ms, c.Fail)
}
