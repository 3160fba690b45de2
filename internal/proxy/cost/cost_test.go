package cost

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPublishedTimes(t *testing.T) {
	for i, want := range []float64{1.002, 2.056, 4.479, 10.587, 27.512} { // the paper's Figure 14
		require.InEpsilon(t, want, NewModel(0).Predict(Prefill(8192<<i, 0, 0)), 0.005)
	}
	require.InEpsilon(t, 3.394, 128*Step(1, 8192).Sum(), 0.005)
	require.InEpsilon(t, 3.939, 128*Step(1, 128<<10).Sum(), 0.005)
	require.Greater(t, Step(4096, 0).Sum(), Step(1024, 0).Sum())
}

func TestFitsOtherHardware(t *testing.T) {
	for _, truth := range []Terms{{0.02, 0.02, 0.02, 0.02, 0.02}, {30, 30, 30, 30, 30}, {3, 0.3, 1, 0.1, 1}} {
		m, engine, random := NewModel(0), Model{scale: 1, shape: truth}, rand.New(rand.NewPCG(1, 1))
		draw := func() Terms {
			n := 1 + int(12000*random.ExpFloat64())
			return Prefill(n, random.IntN(n), 0)
		}
		for i := range 300 {
			x, outlier := draw(), 1.0
			if i%50 == 20 {
				outlier = []float64{0.01, 100}[i/50%2]
			}
			m.Observe(x, engine.Predict(x)*(0.9+0.2*random.Float64())*outlier)
		}
		require.Less(t, m.Error(), 0.15, truth)
		for range 20 {
			x := draw()
			require.InEpsilon(t, engine.Predict(x), m.Predict(x), 0.2, truth)
		}
	}
}

func TestErrorShowsUnpredictableTimes(t *testing.T) {
	m, floored, x := NewModel(0), NewModel(100), Prefill(1000, 0, 0)
	for i := range 100 {
		m.Observe(x, []float64{0.01, 5}[i%2])
		floored.Observe(x, []float64{0.01, 5}[i%2])
	}
	require.Greater(t, m.Error(), 0.5)
	require.Less(t, floored.Error(), 0.1)
	for _, bad := range []float64{0, -1, math.NaN(), math.Inf(1)} {
		m.Observe(x, bad)
	}
	require.Equal(t, 100, m.Samples())
}
