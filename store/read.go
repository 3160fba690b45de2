package store

import (
	"errors"
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/store/internal/mover"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
	"github.com/serry-project/serry/transfer"
)

// silentDistance is added to the distance of a replica whose owner does not answer the master, so that it is tried last.
const silentDistance = 100

// errSilent fails a read without a retry. Another attempt would delay the whole batch until the master declares the owner lost.
var errSilent = errors.New("its owner does not answer the master either")

// read fills the buffers of o.objects. Each stripe comes from its nearest replica, and from the next one if that fails. An object
// gets an error if one of its stripes has no replica left.
func (o *operation) read(s *session.Session) {
	o.listStripes()
	for n := range o.objects {
		x := &o.objects[n]
		for f := range fragments(&o.items[x.item], x.layout.Shape) {
			st := &o.stripes[x.first+f.stripe]
			st.pending, st.ordered = true, st.ordered && f.offset == st.covered
			st.covered += uint64(len(f.bytes))
		}
	}
	for o.planReads(s) {
		if len(o.checks) == 0 {
			o.spans.Run(o.ctx, transfer.Read, o.patience())
		} else {
			mover.RunChecks(o.ctx, o.checks, o.patience(), func() { o.spans.Run(o.ctx, transfer.Read, o.patience()) })
		}
		o.collect()
		o.collectChecks()
		for i := range o.stripes {
			if st := &o.stripes[i]; st.pending && o.objects[st.object].err == nil {
				o.finishRead(s, st)
			}
		}
	}
}

// whole reports whether a stripe is read from its start to its end, so that it can be compared with its stored checksum. Otherwise the
// owner verifies the ranges and returns their checksum.
func (o *operation) whole(st *stripe) bool {
	return st.ordered && st.covered == o.objects[st.object].layout.Length(st.index)
}

// planReads fills o.spans and o.checks for the pending stripes, and reports whether there are any.
func (o *operation) planReads(s *session.Session) bool {
	o.spans.Reset()
	o.checks = o.checks[:0]
	for i := range o.stripes {
		if st := &o.stripes[i]; st.pending && o.objects[st.object].err == nil {
			o.objects[st.object].err = o.chooseSource(s, st)
		}
	}
	for n := range o.objects {
		x := &o.objects[n]
		if x.err != nil {
			continue
		}
		for f := range fragments(&o.items[x.item], x.layout.Shape) {
			switch st := &o.stripes[x.first+f.stripe]; {
			case !st.pending:
			case o.client.cfg.NoVerify || o.whole(st):
				span := x.span(st.target, &st.locations[st.source], f, !o.client.cfg.NoVerify)
				span.Patient = st.lastSource()
				o.spans.Add(span)
			default:
				o.addRange(x, st, f)
			}
		}
	}
	return len(o.spans.Spans) > 0
}

func (x *object) span(target *mover.Target, at *protocol.Location, f fragment, checksum bool) mover.Span {
	return mover.Span{
		Target: target, Piece: protocol.PieceID{Version: x.layout.Version, Index: at.Index}, Key: at.Key, Offset: at.Offset + f.offset,
		Local: f.bytes, Tag: x.first + f.stripe, Sum: checksum, After: x.layout.Length(at.Index) - f.offset - uint64(len(f.bytes)),
	}
}

// addRange plans the read of a part of a stripe, and its verification.
func (o *operation) addRange(x *object, st *stripe, f fragment) {
	at := &st.locations[st.source]
	span := x.span(st.target, at, f, !st.target.Disk)
	span.Compare, span.Patient = st.target.Disk, st.lastSource()
	if !span.Compare {
		if st.planned == 0 {
			st.check = len(o.checks)
			o.checks = append(o.checks, mover.Check{Target: st.target, Tag: span.Tag, RangeCheck: protocol.RangeCheck{
				Piece: span.Piece, Offset: at.Offset, Length: uint32(x.layout.Length(at.Index)), Checksum: at.Checksum,
			}})
		}
		c := &o.checks[st.check]
		c.Ranges = append(c.Ranges, protocol.Range{Offset: uint32(f.offset), Length: uint32(len(f.bytes))})
		st.planned += uint64(len(f.bytes))
		span.After = st.covered - st.planned
	}
	o.spans.Add(span)
}

// collectChecks sets the expected checksum of each stripe in o.checks to the one that its owner has computed.
func (o *operation) collectChecks() {
	for i := range o.checks {
		switch c, st := &o.checks[i], &o.stripes[o.checks[i].Tag]; {
		case c.Err == nil:
			st.expected = c.Sum
		case errors.Is(c.Err, ErrCorrupt):
			st.expected = ^st.checksum
		case st.err == nil:
			st.err = fmt.Errorf("%w: segment %s: %w", ErrTransfer, c.Target.Name, c.Err)
		}
	}
}

// chooseSource picks the nearest replica of a stripe that has not been tried. It breaks ties at random.
func (o *operation) chooseSource(s *session.Session, st *stripe) error {
	st.target, st.checksum, st.expected, st.planned = nil, 0, 0, 0
	start, nearest := 0, 0
	if len(st.locations) > 1 {
		start = fork.Rand.IntN(len(st.locations))
	}
	for n := range min(len(st.locations), 64) {
		i := (start + n) % len(st.locations)
		if st.tried&(1<<(i%64)) != 0 {
			continue
		}
		t, err := s.Target(o.ctx, o.deadline, st.locations[i].Segment)
		if err != nil {
			st.tried, st.failed, st.err = st.tried|1<<(i%64), true, fmt.Errorf("%w: %v", ErrTransfer, err)
			continue
		}
		distance := t.Distance()
		if st.locations[i].Silent {
			distance += silentDistance
		}
		if st.target == nil || distance < nearest {
			st.target, st.source, nearest = t, i, distance
		}
	}
	switch {
	case st.target != nil:
		st.tried, st.err = st.tried|1<<(st.source%64), nil
		return nil
	case !errors.Is(st.err, ErrCorrupt) && allSilent(st.locations):
		return fmt.Errorf("%w; %w", st.err, errSilent)
	case st.failed && errors.Is(st.err, ErrCorrupt): // a replica that could not be read may be intact
		return fmt.Errorf("%w: %v, and another replica could not be read", ErrTransfer, st.err)
	}
	return st.err
}

// allSilent reports whether none of the replicas has an owner that answers the master.
func allSilent(replicas []protocol.Location) bool {
	return !slices.ContainsFunc(replicas, func(at protocol.Location) bool { return !at.Silent })
}

// collect merges the checksums and errors of o.spans into their stripes.
func (o *operation) collect() {
	moved := false
	for i := range o.spans.Spans {
		span := &o.spans.Spans[i]
		st := &o.stripes[span.Tag]
		st.checksum ^= span.Checksum
		if span.Err == nil {
			moved = true
		} else if st.err == nil {
			st.err = transferError(span)
		}
	}
	if moved && o.attempt == 0 {
		o.progress()
	}
}

func transferError(span *mover.Span) error {
	switch {
	case errors.Is(span.Err, mover.ErrLocalMemory):
		return fmt.Errorf("%w: %w", ErrInvalid, span.Err)
	case errors.Is(span.Err, ErrCorrupt):
		return fmt.Errorf("%w, on the disk of %s", span.Err, span.Target.Name)
	}
	return fmt.Errorf("%w: segment %s: %w", ErrTransfer, span.Target.Name, span.Err)
}

func (o *operation) finishRead(s *session.Session, st *stripe) {
	x, at := &o.objects[st.object], &st.locations[st.source]
	if !o.client.cfg.NoVerify && o.whole(st) {
		st.expected = at.Checksum
	}
	if st.err == nil && st.checksum != st.expected {
		st.err = fmt.Errorf("%w, in segment %s (or the buffers were written meanwhile)", ErrCorrupt, st.target.Name)
		// Ask the owner to verify its copy instead of dropping it outright, because the fault may be in this process.
		suspect := protocol.Query{Key: o.items[x.item].Key, Segment: at.Segment, Piece: protocol.PieceID{Version: x.layout.Version, Index: at.Index}}
		_, _ = s.Query(o.ctx, o.deadline, protocol.Suspect, suspect)
	}
	switch {
	case st.err == nil:
		st.pending = false
		if st.target.Disk {
			o.client.counters.diskReads.Add(1)
		}
	case errors.Is(st.err, ErrInvalid), o.ctx.Err() != nil:
		x.err = st.err
	default:
		st.failed = st.failed || !errors.Is(st.err, ErrCorrupt)
		o.client.counters.failovers.Add(1)
	}
}
