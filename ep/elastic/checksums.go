package elastic

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/codec"
)

// knowledge tells what an expert's checksum is worth.
type knowledge uint8

const (
	unknown  knowledge = iota // no rank has ever held the expert
	outdated                  // no rank has held it since the last Rewrite
	current
	renewed // it is current, and the last Rewrite has changed it
)

type checksum struct {
	size  int
	sum   uint32
	state knowledge
}

func (c checksum) matches(size int, sum uint32) bool { return c.size == size && c.sum == sum }

// checksums has the checksum of every expert, by replica.index. It is equal on all ranks, and outlives the
// experts' holders, so that weights from storage can be verified. Workers share it, so a change makes a copy.
type checksums []checksum

// The sizes of an entry in member.checksums, and in member.news.
const checksumBytes, newsBytes = 13, 16

// news encodes the checksums of those replicas that t does not vouch for.
func (t checksums) news(replicas []replica) (e codec.Encoder) {
	for _, r := range replicas {
		if r.index >= len(t) || t[r.index].state < current || !t[r.index].matches(r.size, r.checksum) {
			e.U32(uint32(r.index))
			e.U64(uint64(r.size))
			e.U32(r.checksum)
		}
	}
	return e
}

func (t checksums) encode() []byte {
	e := make(codec.Encoder, 0, checksumBytes*len(t))
	for _, c := range t {
		e.U64(uint64(c.size))
		e.U32(c.sum)
		e.U8(uint8(c.state))
	}
	return e
}

func parseChecksums(b []byte) checksums {
	d, t := codec.Decoder{Rest: b}, make(checksums, len(b)/checksumBytes)
	for i := range t {
		t[i] = checksum{int(d.U64()), d.U32(), knowledge(d.U8())}
	}
	return t
}

// learn returns the checksums with those of a roster's replicas, taking the ranks in the given order. If a replica
// contradicts them, it returns that replica's rank and an error. The ranks' settings must be equal.
func (t checksums) learn(r roster, order []int) (_ checksums, rank int, err error) {
	reference := &r[order[0]]
	rewritten := slices.ContainsFunc(r, func(m member) bool { return m.rewritten && m.version > 0 })
	copied := rewritten || len(t) != reference.layers*reference.experts
	if copied {
		before := t
		t = make(checksums, reference.layers*reference.experts)
		copy(t, before)
	}
	for i := 0; rewritten && i < len(t); i++ {
		t[i].state = outdated
	}
	for _, rank := range order {
		for d := (codec.Decoder{Rest: r[rank].news}); len(d.Rest) > 0; {
			x := replica{index: int(d.U32()), size: int(d.U64()), checksum: d.U32()}
			if x.index >= len(t) || x.size <= 0 {
				return nil, rank, fmt.Errorf("rank %d: %w", rank, errMalformed)
			}
			c := t[x.index]
			same := c.matches(x.size, x.checksum)
			if c.state >= current && same {
				continue
			} else if c.state >= current {
				return nil, rank, r.conflict(order, rank, x.index)
			}
			if !copied {
				t, copied = slices.Clone(t), true
			}
			t[x.index] = checksum{x.size, x.checksum, current}
			if c.state == outdated && c.size > 0 && !same {
				t[x.index].state = renewed
			}
		}
	}
	return t, -1, nil
}

// conflict explains that a rank has other weights for an expert than the ranks before it.
func (r roster) conflict(order []int, rank, index int) error {
	expert, layer := index%r[rank].experts, index/r[rank].experts
	for _, other := range order[:slices.Index(order, rank)] {
		if r[other].holds(index) {
			return fmt.Errorf("ranks %d and %d have different weights for expert %d of layer %d; "+
				"give all ranks the same model", min(rank, other), max(rank, other), expert, layer)
		}
	}
	return fmt.Errorf("rank %d has different weights for expert %d of layer %d than the group has served; "+
		"give it the present version of the model", rank, expert, layer)
}

// witness returns an expert of a layer that the last Rewrite has changed, or -1. If storage has the present
// version of that expert, it is taken to have that of the others too.
func (t checksums) witness(layer, experts int) int {
	e := slices.IndexFunc(t[layer*experts:][:experts], func(c checksum) bool { return c.state == renewed })
	if e < 0 {
		return -1
	}
	return layer*experts + e
}
