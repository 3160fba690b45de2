package collectives

import "github.com/serry-project/serry/internal/faultpoint"

// A large AllReduce among three or more ranks of which no two share memory goes in slices: a direct reduce-scatter, then a direct
// all-gather. Each of p ranks sends and keeps 2(p-1)/p of the message instead of p-1 times it, and the bits are the same.
//
// In hop 0 a rank gives every other that one's share of its input; in hop 1, frames of phase 1, it gives all its reduced share. The
// completion hop follows as for anything large, so whoever returns knows that all hold all. The output is written after the
// decision: in place a redo needs no copy.

// flagApart, in a frame of data, says that its sender shares memory with no member.
const flagApart = 1

// noteApart learns, of an operation that is complete, whether no two members share memory.
func (o *Op) noteApart() {
	v := o.Ver
	if v.apart || len(v.locals) > 0 {
		return
	}
	for _, p := range v.remotes {
		if !o.parts[p.Rank].apart {
			return
		}
	}
	v.apart = true
}

// inSlices says whether an operation goes so, alike on all members: after the first ones of a version each has completed one.
func (c *Comm) inSlices(o *Op) bool {
	v := o.Ver
	return o.Kind == AllReduce && !o.single && v.N > 2 && v.apart && o.Seq > v.From+uint64(c.cfg.Shape.Depth)
}

// sliceFor is partFor of such an operation.
func (o *Op) sliceFor(to int) (src buffer, off, n int) {
	if o.hop == 1 {
		return buffer{one: o.reduced}, 0, len(o.reduced)
	}
	lo, hi := o.Ver.share(o.Ver.index(to), o.Call.out)
	return o.in, lo, hi - lo
}

// reduceSlice ends hop 0, in which all has come and gone. The result takes the place of what one of the others gave.
func (c *Comm) reduceSlice(o *Op) error {
	v := o.Ver
	lo, hi := v.share(v.index(c.cfg.Rank), o.Call.out)
	clear(c.srcs)
	for _, p := range v.remotes {
		b, err := c.from(o, p, hi-lo, 0, hi-lo, 0)
		if err != nil {
			return err
		}
		c.srcs[p.Rank], o.reduced = b, b
	}
	c.reduceTo(o, &buffer{one: o.reduced}, 0, hi-lo, &o.in, lo)
	o.hop, o.arrived, o.sentTo = 1, 0, 0
	c.gathers.Store(stampOf(v.Epoch, o.Seq))
	return nil
}

// takeSlices makes the result.
func (c *Comm) takeSlices(o *Op) (err error) {
	i := 0
	for r, p := range o.Ver.peers {
		if p == nil {
			continue
		}
		lo, hi := o.Ver.share(i, o.Call.out)
		b := o.reduced
		if r != c.cfg.Rank {
			if b, err = c.from(o, p, hi-lo, 0, hi-lo, 0); err != nil {
				return err
			}
		}
		c.take(&o.out, lo, b)
		if i++; i == o.Ver.N/2 {
			faultpoint.Hit(faultpoint.PullMid)
		}
	}
	return nil
}
