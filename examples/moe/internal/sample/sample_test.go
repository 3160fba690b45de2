package sample

import (
	"cmp"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

func pickByte(p Params, logits []float32, pos int) byte {
	return byte(new(Sampler).Pick(&p, logits, pos))
}

func TestExp(t *testing.T) {
	for x := 0.0; x > -699; x -= 0.0137 {
		require.InEpsilon(t, math.Exp(x), exp(x), 1e-12, "%v", x)
		require.InEpsilon(t, math.Exp(x), tableExp(x), 1e-12, "%v", x)
	}
	require.Equal(t, 1.0, exp(0))
	require.Zero(t, exp(-1e9))
	require.Zero(t, exp(math.Inf(-1)))
	require.Zero(t, exp(math.NaN()))
	require.Equal(t, 1.0, tableExp(0))
	require.Zero(t, tableExp(math.Inf(-1)))
	require.Zero(t, tableExp(math.NaN()))
}

// The same bits on every machine: a fused or reordered sum would show here.
func TestPickIsFixed(t *testing.T) {
	var logits [256]float32
	for i := range logits {
		logits[i] = float32(i*i*7919%1009) / 100
	}
	s := Params{Temperature: 0.7, TopK: 40, Seed: 1, Stream: 3}
	var got []byte
	for pos := range 8 {
		got = append(got, pickByte(s, logits[:], pos))
	}
	require.Equal(t, []byte{0x59, 0x8c, 0x49, 0x89, 0x70, 0x0f, 0x6b, 0xeb}, got)
	require.Equal(t, uint64(0x3fd25618372a584f), math.Float64bits(exp(-1.25)))
	require.Equal(t, uint64(0x3fea0e68ea1fbc6c), math.Float64bits(uniform(1, 2, 3)))
}

func TestPickFollowsTheDistribution(t *testing.T) {
	var logits [256]float32
	for i := range logits {
		logits[i] = -100
	}
	logits[10], logits[20], logits[30] = 2, 1, 0
	s := Params{Temperature: 2, TopK: 3, Seed: 9}
	n := map[byte]float64{}
	const draws = 20000
	for pos := range draws {
		n[pickByte(s, logits[:], pos)]++
	}
	sum := 1 + math.Exp(-.5) + math.Exp(-1)
	require.Len(t, n, 3)
	for b, want := range map[byte]float64{10: 1 / sum, 20: math.Exp(-.5) / sum, 30: math.Exp(-1) / sum} {
		require.InDelta(t, want, n[b]/draws, 0.015)
	}
	s.TopK = 1
	require.Equal(t, byte(10), pickByte(s, logits[:], 0))
	s = Params{}
	require.Equal(t, byte(10), pickByte(s, logits[:], 0), "greedy")
}

// Requests and positions draw independently: no two columns of bits are alike.
func TestUniform(t *testing.T) {
	seen := map[float64]bool{}
	sum := 0.0
	for req := range 40 {
		for pos := range 40 {
			u := uniform(5, uint64(req), pos)
			require.True(t, u >= 0 && u < 1)
			seen[u] = true
			sum += u
		}
	}
	require.Len(t, seen, 1600)
	require.InDelta(t, 0.5, sum/1600, 0.03)
	require.NotEqual(t, uniform(5, 1, 0), uniform(5, 0, 1))
}

// Whatever the logits are, the choice is among the likeliest ones.
func TestPickIsAmongTheLikeliest(t *testing.T) {
	odd := []float32{float32(math.NaN()), float32(math.Inf(1)), float32(math.Inf(-1)), 0, 1, -1, math.MaxFloat32}
	rapid.Check(t, func(t *rapid.T) {
		r := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 0))
		var logits [256]float32
		for i := range logits {
			logits[i] = r.Float32()*20 - 10
			if rapid.IntRange(0, 20).Draw(t, "odd") == 0 {
				logits[i] = odd[r.IntN(len(odd))]
			}
		}
		s := Params{Temperature: r.Float64() + 0.01, TopK: 1 + r.IntN(300), Seed: r.Uint64()}
		got := pickByte(s, logits[:], r.IntN(100))
		higher := 0
		for _, l := range logits {
			if l > logits[got] {
				higher++
			}
		}
		if higher >= s.TopK {
			t.Fatalf("%d bytes are likelier, top %d", higher, s.TopK)
		}
	})
}

// sortAndPick is the textbook sampler: it sorts the whole vocabulary.
func sortAndPick(p Params, logits []float32, pos int) int32 {
	order := make([]int32, len(logits))
	for i := range order {
		order[i] = int32(i)
	}
	slices.SortStableFunc(order, func(a, b int32) int { return cmp.Compare(logits[b], logits[a]) })
	if p.TopK > 0 {
		order = order[:min(p.TopK, len(order))]
	}
	var cumulative []float64
	sum := 0.0
	for _, t := range order {
		sum += math.Exp((float64(logits[t]) - float64(logits[order[0]])) / p.Temperature)
		cumulative = append(cumulative, sum)
	}
	if p.TopP > 0 && p.TopP < 1 {
		last, _ := slices.BinarySearch(cumulative, p.TopP*sum)
		sum = cumulative[last]
	}
	i, _ := slices.BinarySearch(cumulative, uniform(p.Seed, p.Stream, pos)*sum)
	return order[i]
}

func randomLogits(r *rand.Rand, n int) []float32 {
	logits := make([]float32, n)
	for i := range logits {
		logits[i] = float32(math.Round(r.NormFloat64()*48) / 16) // with ties, and zeros of both signs
	}
	return logits
}

func TestPickEqualsAFullSort(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	var s Sampler
	for pos := range 500 {
		logits := randomLogits(r, 1+r.IntN(700))
		p := Params{Temperature: 0.05 + 2*r.Float64(), TopK: r.IntN(2) * r.IntN(800), TopP: min(1, 1.5*r.Float64()), Seed: r.Uint64()}
		require.Equal(t, sortAndPick(p, logits, pos), s.Pick(&p, logits, pos), "%+v", p)
	}
}

func TestPickDoesNotAllocate(t *testing.T) {
	logits, p := randomLogits(rand.New(rand.NewPCG(1, 2)), 1000), Params{Temperature: 1, TopP: 0.9}
	var s Sampler
	require.Zero(t, testing.AllocsPerRun(10, func() { s.Pick(&p, logits, 0) }))
}

func BenchmarkPick(b *testing.B) {
	logits, p := randomLogits(rand.New(rand.NewPCG(1, 2)), 49155), Params{Temperature: 0.7, TopP: 0.95}
	var s Sampler
	for pos := 0; b.Loop(); pos++ {
		s.Pick(&p, logits, pos)
	}
}
