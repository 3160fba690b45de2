package rollout

import (
	"bytes"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

func inside(t *rapid.T, outer Box) (b Box) {
	for d := range MaxDims {
		b.Lo[d] = rapid.IntRange(outer.Lo[d], outer.Hi[d]-1).Draw(t, "lo")
		b.Hi[d] = rapid.IntRange(b.Lo[d]+1, outer.Hi[d]).Draw(t, "hi")
	}
	return b
}

// elements lists the indices that a box's elements have in a whole tensor.
func elements(b, whole Box) (list []int) {
	for at := range b.corners(MaxDims-1, 1) {
		list = append(list, whole.index(at))
	}
	return list
}

func TestPiecesAndFragmentsHaveEachElementOnce(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		shape := rapid.SliceOfN(rapid.IntRange(1, 6), 0, 4).Draw(t, "shape")
		whole := NewBox(nil, shape)
		layout := func() *Layout {
			l, err := NewLayout([]Slice{{"w", "bf16", 2, shape, inside(t, whole), ""}})
			require.NoError(t, err)
			return l
		}
		limit := rapid.IntRange(2, 100).Draw(t, "bytes")
		p := Cut(layout(), limit)
		own := p.Slices[0].Box
		memory, b := elements(own, whole), inside(t, own)
		var all, got []int
		for _, piece := range p.All {
			require.Equal(t, 2*len(all), piece.Offset)
			require.LessOrEqual(t, piece.Bytes, limit)
			all = append(all, elements(piece.Box, whole)...)
		}
		require.Equal(t, memory, all)
		for _, i := range p.Overlapping(0, b) {
			for r := range b.Intersect(p.All[i].Box).Runs(p.All[i].Box, b) {
				require.Len(t, got, r.To)
				got = append(got, memory[p.All[i].Offset/2+r.From:][:r.N]...)
			}
		}
		require.Equal(t, elements(b, whole), got)

		holders := []Holder{{Layout: layout()}, {Layout: layout()}, {Layout: layout()}}
		fragments, missing := Assign("w", own, holders)
		got = nil
		for _, f := range fragments {
			require.True(t, f.Holder.Layout.Slices[0].Box.Contains(f.Box))
			got = append(got, elements(f.Box, whole)...)
		}
		for _, m := range missing {
			require.False(t, slices.ContainsFunc(holders, func(h Holder) bool { return h.Layout.Slices[0].Box.Intersect(m).Len() > 0 }))
			got = append(got, elements(m, whole)...)
		}
		require.Equal(t, memory, slices.Sorted(slices.Values(got)))
	})
}

func FuzzDelta(f *testing.F) {
	f.Add([]byte("one version of a piece"), []byte("one verSion of a peace"), uint8(1))
	f.Add(bytes.Repeat([]byte{0}, 999), append(bytes.Repeat([]byte{0}, 998), 0x80), uint8(2))
	for _, width := range []uint8{0, 3, 7, 15} {
		f.Add(bytes.Repeat([]byte{0x80, 0, 0, 1, 0}, 99), bytes.Repeat([]byte{0, 0, 0, 1, 0, 0x80, 0, 0, 1, 0}, 50), width)
	}
	f.Fuzz(func(t *testing.T, old, now []byte, width uint8) {
		size := 1 + int(width)%maxElementBytes
		n := min(len(old), len(now)) / size
		run := Run{N: n}
		_ = Apply(old, bytes.Clone(now), NewChanges(n), size, slices.Values([]Run{run})) // any bytes, as a delta
		old, now = bytes.Clone(old[:n*size]), now[:n*size]
		var d Delta
		changes, again := Diff(old, now, size), NewChanges(n)
		for i := range n {
			require.Equal(t, !bytes.Equal(old[i*size:][:size], now[i*size:][:size]), changes[i/64]>>(i%64)&1 == 1)
		}
		require.True(t, d.Add(now, changes, size, run, 1<<30))
		require.NoError(t, Apply(d.Bytes, old, again, size, slices.Values([]Run{run})))
		require.True(t, bytes.Equal(now, old))
		require.Equal(t, changes, again)
	})
}

func FuzzMessages(f *testing.F) {
	l, err := NewLayout([]Slice{{"w", "bf16", 2, []int{4, 6}, NewBox([]int{0, 3}, []int{4, 3}), "v"}})
	require.NoError(f, err)
	f.Add(l.Encoded)
	f.Add((&Status{Addr: "a", Trainer: &Trainer{Mates: []uint64{2}}, Holdings: []Holding{{Version: Version{1, 5, []Part{{2, 3}}}}}, Peers: []string{"b"}}).Append(nil))
	f.Add((&Request{Slice: 1, Box: l.Slices[0].Box}).Append(nil))
	f.Add((&Offer{Kind: AsDelta, Data: []byte{1, 2}}).Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if l, err := ParseLayout(b); err == nil {
			require.True(t, bytes.Equal(b, l.Encoded))
		}
		if s, err := ParseStatus(b); err == nil {
			require.Equal(t, b, s.Append(nil))
		}
		if r, err := ParseRequest(b); err == nil {
			require.Equal(t, b, r.Append(nil))
		}
		if o, err := ParseOffer(b); err == nil {
			require.Equal(t, b, o.Encode())
		}
	})
}

func TestSourcesFormAChain(t *testing.T) {
	holder := func(addr string, ticket, base uint64, state State) Holder {
		return Holder{Holding: Holding{Ticket: ticket, Base: base, State: state}, Addr: addr}
	}
	var order []string
	for _, h := range Sources(holder("self", 2, 1, Fetching), []Holder{
		holder("trainer", 0, 1, Current), holder("first", 1, 1, Fetching), holder("restarted", 2, 0, Fetching), holder("near", 2, 1, Fetching),
		holder("tied", 2, 1, Fetching), holder("done", 3, 1, Staged),
	}) {
		order = append(order, h.Addr)
	}
	require.Equal(t, []string{"near", "first", "trainer", "restarted", "done"}, order)
}
