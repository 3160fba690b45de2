package ranges

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDistinctMovesEachSourceRowOnce(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	for range 500 {
		const rows = 12
		var list []Range
		src, want := make([]byte, 2*rows+1), make([]byte, rows)
		needed, from, shift := map[int32]bool{}, int32(0), r.Int32N(rows)
		for i := range int32(rows) {
			from += r.Int32N(5) / 2
			to := (i + shift) % rows
			src[from], want[to], needed[from] = byte(from+1), byte(from+1), true
			list = Append(list, 0, from, to)
		}
		firsts, repeats := Distinct(nil, nil, list)
		got, moved := make([]byte, rows), 0
		Copy(got, src, 1, firsts, rows)
		Copy(got, got, 1, repeats, rows)
		for _, m := range firsts {
			moved += int(m.Count)
		}
		require.Equal(t, want, got)
		require.Equal(t, len(needed), moved)
	}
}
