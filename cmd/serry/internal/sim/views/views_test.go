package views

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestGrowth: a change of the view is one round with each member, so that the messages grow as the members do, and what the
// coordinator sends is of a size that hardly grows. (With the addresses of all in it, it was 35 KiB a message of 256 ranks;
// and when who had missed a growth asked everybody, a join of 128 ranks took 30,000 messages.)
func TestGrowth(t *testing.T) {
	most := map[string]float64{Death: 8, Join: 17, Coordinator: 20, Host: 45} // messages for each rank
	var all []Change
	large := 256
	if testing.Short() {
		large = 96
	}
	for _, n := range []int{2, 4, 32, large} {
		cfg := Defaults()
		cfg.Ranks, cfg.CPU = n, false
		cs, err := Measure(t.Context(), cfg)
		require.NoError(t, err)
		for _, c := range cs {
			t.Logf("%d ranks, %s: %v, %d messages, %d KiB", n, c.What, c.Took, c.All.Sent, c.All.SentBytes>>10)
			require.LessOrEqual(t, float64(c.All.Sent), most[c.What]*float64(n), "%d ranks: %s", n, c.What)
			require.LessOrEqual(t, c.Views, 2)
			if c.What == Death && n > 2 {
				require.Less(t, c.Busiest.SentBytes/int64(c.Busiest.Sent), int64(512), "%d ranks", n)
			}
		}
		all = append(all, cs...)
	}
	require.Len(t, all, 2+3+4+4)

	for _, name := range []string{"a.svg", "a.png"} {
		file := filepath.Join(t.TempDir(), name)
		require.NoError(t, Plot(all, file))
		b, err := os.ReadFile(file)
		require.NoError(t, err)
		require.Greater(t, len(b), 5000)
	}
	require.ErrorContains(t, Plot(all, "a.txt"), ".svg or .png")
}

// TestAgain: without the time of the processor a seed does the same again.
func TestAgain(t *testing.T) {
	cfg := Defaults()
	cfg.Ranks, cfg.CPU = 32, false
	run := func() (cs []Change) {
		cs, err := Measure(t.Context(), cfg)
		require.NoError(t, err)
		for i := range cs {
			cs[i].All.CPU, cs[i].Busiest.CPU = 0, 0
		}
		return cs
	}
	require.Equal(t, run(), run())
}
