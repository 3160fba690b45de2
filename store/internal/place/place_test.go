package place

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestStripes(t *testing.T) {
	require.Equal(t, []uint64{100}, slices.Collect(Stripes(100, 64<<20, 16384)))
	require.Equal(t, []uint64{1 << 20, 256 << 10, 64 << 10}, slices.Collect(Stripes(1<<20, 64<<20, 16384)))
	for _, size := range []uint64{64<<10 + 1, 5 << 30, 1<<40 - 1, 1 << 40} {
		for stripe := range Stripes(size, 64<<20, 16384) {
			require.LessOrEqual(t, stripe, uint64(64<<20))
			require.LessOrEqual(t, (size+stripe-1)/stripe, uint64(16384))
		}
	}
}

func TestChoose(t *testing.T) {
	segments := []Segment{
		0: {Owner: 1, Host: 1, Size: 100, Largest: 100},
		1: {Owner: 1, Host: 1, Size: 100, Largest: 100},
		2: {Owner: 2, Host: 1, Size: 100, Largest: 100},
		3: {Owner: 3, Host: 2, Size: 100, Unpinned: 100, Oldest: 9},
		4: {Owner: 4, Host: 2, Size: 100, Unpinned: 100, Oldest: 5},
		5: {Owner: 5, Host: 3, Size: 100, Largest: 100, Slow: true},
		6: {Owner: 6, Host: 3, Size: 100, Largest: 100, Closed: true},
		7: {Owner: 7, Host: 3, Size: 100},
	}
	for name, c := range map[string]struct {
		Request
		want int
		fits bool
	}{
		"another host, at the cost of its oldest object": {Request{Taken: []int{0}}, 4, false},
		"another owner on the same host":                 {Request{Taken: []int{0, 3}}, 2, true},
		"the first preferred one with room":              {Request{Preferred: []int{3, 5, 6, 1, 2}}, 1, true},
		"not one that has failed":                        {Request{Preferred: []int{0}, Avoid: []int{0, 1}}, 2, true},
		"a slow one as the last resort":                  {Request{Only: []int{5, 6, 7}}, 5, true},
		"none":                                           {Request{Only: []int{1, 6, 7}, Taken: []int{0}}, -1, false},
	} {
		for c.Draw = range 20 {
			c.Bytes = 10
			i, fits := Choose(segments, 100, &c.Request)
			require.Equal(t, []any{c.want, c.fits}, []any{i, fits}, name)
		}
	}
}

func TestSharesFollowSizeAndNotFreeSpace(t *testing.T) {
	for _, n := range []int{2, 40} {
		segments, large := make([]Segment, n), 0
		for i := range segments {
			segments[i] = Segment{Owner: uint64(i), Size: uint64(100 + 200*(i%2)), Largest: uint64(100 - 90*(i%2))}
		}
		for draw := range uint64(10000) {
			i, _ := Choose(segments, 300, &Request{Bytes: 10, Draw: draw})
			large += i % 2
		}
		require.InDelta(t, 7500, large, 200)
	}
}
