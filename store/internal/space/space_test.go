package space

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

func TestAgainstABitmap(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		const units = 64
		s, taken := New(units*Align+5), make([]bool, units)
		var live []extent
		mark := func(e extent, to bool) {
			for i := e.start / Align; i < Round(e.end())/Align; i++ {
				require.NotEqual(t, to, taken[i])
				taken[i] = to
			}
		}
		size := rapid.Uint64Range(1, 10*Align)
		t.Repeat(map[string]func(*rapid.T){
			"allocate": func(t *rapid.T) {
				if n := size.Draw(t, "size"); n <= s.Largest() {
					live = append(live, extent{s.Allocate(n), n})
					mark(live[len(live)-1], true)
				}
			},
			"claim": func(t *rapid.T) {
				e := extent{rapid.Uint64Range(0, units).Draw(t, "unit") * Align, size.Draw(t, "size")}
				free := e.end() <= units*Align && !slices.Contains(taken[e.start/Align:Round(e.end())/Align], true)
				require.Equal(t, free, s.Claim(e.start, e.size))
				if free {
					live = append(live, e)
					mark(e, true)
				}
			},
			"free": func(t *rapid.T) {
				if len(live) > 0 {
					i := rapid.IntRange(0, len(live)-1).Draw(t, "which")
					s.Free(live[i].start, live[i].size)
					mark(live[i], false)
					live = slices.Delete(live, i, i+1)
				}
			},
			"": func(t *rapid.T) {
				var free, run, largest uint64
				for _, used := range taken {
					run += Align
					if used {
						run = 0
					}
					free, largest = free+min(run, Align), max(largest, run)
				}
				require.Equal(t, []uint64{free, largest, free - run}, []uint64{s.FreeBytes(), s.Largest(), s.SmallBytes()})
			},
		})
	})
}
