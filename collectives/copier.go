package collectives

import (
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/vec"
)

// copier copies between the caller's buffers and the group's memory. It is owned by the driver.
type copier struct {
	*common
	stores storeTuner
}

// bindBuffers sets an operation's input and output buffers for one attempt. They must be host memory.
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

// bindOwnPart locates the part that this rank sends to itself in a parted operation. If the output would overwrite input that is still
// needed, it first copies the input. early tells that the output is written before the operation is decided.
func (c *copier) bindOwnPart(o *Op, early bool) {
	me := c.cfg.Rank
	own, at := 0, 0 // the part's offsets in the input and in the output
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
		case n == 0 || !o.in.same(own, &o.out, at, n): // not in place: the output would overwrite unread input
			c.stage(o)
		case o.Keep && early && o.Kind.reduces(): // a restart needs the input again
			c.beginUndo(o)
		}
	}
	o.own, o.ownAt = o.in, own
}

// stage replaces an input that overlaps the output with a copy. It must be called before the output is written.
func (c *copier) stage(o *Op) {
	if o.staged == nil && o.in.overlaps(&o.out) {
		o.staged = c.copyIn(o)
		o.in = buffer{one: o.staged}
	}
}

// scale replaces the input of a PremulSum with a copy that is multiplied by the factor.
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

// copyMemory returns the operation's scratch buffer, of which it has only one. n must be the same in all attempts. A large buffer comes
// from the Heap if there is room, because those pages are already committed, and peers can read them directly.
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

// keptCopy is the largest scratch buffer that an Op keeps for reuse after End.
const keptCopy = 1 << 20
