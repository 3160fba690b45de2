package collectives

import (
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/vec"
)

// copier copies between the caller's buffers and the group's memory. It is the driver's.
type copier struct {
	*common
	stores storeTuner
}

// bindBuffers gives an operation on host memory its buffers for one attempt.
func (c *copier) bindBuffers(o *Op) {
	o.in.one, o.out.one = o.In, o.Out
	if o.Ins != nil || o.Outs != nil || o.staged != nil || o.Reduce == dtype.PremulSum {
		o.in, o.out = buffer{one: o.In, many: o.Ins}, buffer{one: o.Out, many: o.Outs}
		if o.staged == nil && o.Reduce == dtype.PremulSum && o.Kind.reduces() {
			c.scale(o)
		}
		if o.staged != nil {
			o.in = buffer{one: o.staged}
		}
	}
	o.out.nonTemporal = o.Call.out >= minNonTemporalBytes() && !o.Kind.reduces()
}

// bindOwnPart finds what this rank gives to itself in a parted operation, and copies the input if the output would overwrite it.
// early says that the output is written before the decision.
func (c *copier) bindOwnPart(o *Op, early bool) {
	me := c.cfg.Rank
	own, at := 0, 0 // where that part lies in the input, and where it belongs in the output
	switch o.Kind {
	case ReduceScatter, Scatter:
		own = o.offs[me]
	case Gather:
		for _, n := range o.OutParts[:me] {
			at += n
		}
	}
	if !o.takes(me) {
		o.Out, o.Outs, o.out = nil, nil, buffer{}
	}
	n := o.part(me, me)
	if o.staged == nil && o.in.overlaps(&o.out) {
		switch {
		case n == 0 || !o.in.same(own, &o.out, at, n): // not in place: it would change what is still to be read
			c.stage(o)
		case o.Keep && early && o.Kind.reduces(): // a redo needs it again
			c.beginUndo(o)
		}
	}
	o.own, o.ownAt = o.in, own
}

// stage copies an input that lies in the output, before the output changes.
func (c *copier) stage(o *Op) {
	if o.staged == nil && o.in.overlaps(&o.out) {
		o.staged = c.copyIn(o)
		o.in = buffer{one: o.staged}
	}
}

// scale makes the input what this rank gives to a PremulSum.
func (c *copier) scale(o *Op) {
	o.staged = c.copyIn(o)
	vec.Scale(o.staged, o.staged, o.DType, o.Factor)
}

// copyIn returns a copy of the input.
func (c *copier) copyIn(o *Op) []byte {
	b := c.copyMemory(o, o.Call.in)
	o.in.read(b, 0)
	return b
}

// spareBytes returns an operation's one piece of spare memory, which has the same size in all attempts. A large one lies in the Heap
// if there is room: its pages exist already, and others can read it there.
func (c *copier) copyMemory(o *Op, n int) []byte {
	if h := c.cfg.Arena.Heap; h != nil && o.copiedHeap == nil && n > c.cfg.Shape.small() {
		if b, err := h.alloc(n, h.kept); err == nil {
			o.copied, o.copiedHeap = b, h
		}
	}
	if cap(o.copied) < n {
		o.copied = make([]byte, n)
	}
	return o.copied[:n]
}

// keptCopy is how much memory for copies an operation that is over keeps.
const keptCopy = 1 << 20
