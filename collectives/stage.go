package collectives

import "github.com/serry-project/serry/internal/vec"

// stage copies an input that lies in the output, before the output changes.
func (c *Comm) stage(o *Op) {
	if o.staged == nil && o.in.overlaps(&o.out) {
		o.staged = c.copyIn(o, 0, o.Call.in)
		o.in = buffer{one: o.staged}
	}
}

// scale makes the input what this rank gives to a PremulSum.
func (c *Comm) scale(o *Op) {
	o.staged = c.copyIn(o, 0, o.Call.in)
	vec.Scale(o.staged, o.staged, o.DType, o.Factor)
}

// copyIn is a copy of n bytes of the input, from off on; an operation makes at most one. A large one lies in the Heap if there is
// room: its pages exist already, and others can read it there.
func (c *Comm) copyIn(o *Op, off, n int) []byte {
	if h := c.cfg.Arena.Heap; h != nil && n > c.cfg.Shape.small() {
		if b, err := h.alloc(n, h.kept); err == nil {
			o.copied, o.lent = b, h
		}
	}
	if cap(o.copied) < n {
		o.copied = make([]byte, n)
	}
	o.in.read(o.copied[:n], off)
	return o.copied[:n]
}

// keptCopy is how much memory for copies an operation that is over keeps.
const keptCopy = 1 << 20
