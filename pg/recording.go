package pg

import (
	"context"
	"errors"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// This file reports the operations of a group to its telemetry.Group, which feeds the metrics and the flight recorder.

// briefPolls is the number of polls, a few microseconds, within which an operation counts as having ended at once.
const briefPolls = 64

func (w *World) newTrack(g *Group, v *collectives.Version) telemetry.Group {
	return telemetry.NewGroup(&w.proc.obs.metrics, &w.proc.obs.recorder, telemetry.GroupConfig{
		ID: g.id, World: g.id == worldID, Timeout: g.opts.Timeout, Epoch: v.Epoch, Size: g.sizeIn(w.views.current()), Active: v.Active, Now: w.proc.ground.Now,
	})
}

// trackIssue records an operation that is still pending after it was issued.
func (g *groupCore) trackIssue(w *Work) {
	if !w.trace.Pending && g.track.On() {
		var c flight.Call
		w.describe(&c)
		g.track.Pending(&w.trace, &c, w.op.Ver.Epoch)
	}
}

func (w *Work) describe(c *flight.Call) {
	o := &w.op
	c.Seq, c.Op, c.DType, c.Peer, c.In = o.Seq, w.opKind(), o.DType, o.Root, w.inputBytes()
	_, c.Out = o.Bytes()
	parts := o.OutParts
	if o.Kind == collectives.ReduceScatter || o.Kind == collectives.Scatter {
		parts = o.InParts
	}
	if o.Kind != collectives.AllToAll {
		for r := 1; r < min(w.d.numRanks(), len(parts)); r++ {
			c.Uneven = c.Uneven || parts[r] != parts[0]
		}
	}
}

func (g *groupCore) trackWait(w *Work, now time.Duration) {
	if g.track.On() {
		g.trackIssue(w)
		g.track.Waiting(w.trace, w.op.Ver.Epoch, now)
	}
}

func (g *groupCore) trackEnd(w *Work) {
	var c flight.Call
	w.describe(&c)
	g.track.End(&w.trace, &c, outcomeOf(w.err), w.op.Ver.Epoch)
}

func (w *Work) opKind() ops.Op {
	if w.exchange != nil {
		return ops.Exchange
	}
	return ops.Op(w.op.Kind)
}

// inputBytes returns the number of bytes that this rank contributes.
func (w *Work) inputBytes() int {
	n := w.waitsFor().Given()
	if e := w.exchange; e != nil && e.taken && e.final() {
		n += e.provisional.Given()
	}
	return n
}

// outcomeOf classifies an operation's error for the metrics and the flight recorder.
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
