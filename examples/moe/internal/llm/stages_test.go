package llm

import (
	"encoding/binary"
	"fmt"
	"hash/fnv"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/serry-project/serry/examples/moe/internal/llm/llmtest"
	"github.com/serry-project/serry/internal/base/race"
)

func writeTiny(t testing.TB, o llmtest.Options) (dir string) {
	dir = t.TempDir()
	llmtest.WriteModel(t, dir, o)
	return dir
}

func loadTiny(t testing.TB, o llmtest.Options) *Model {
	m, err := Load(writeTiny(t, o), nil)
	require.NoError(t, err)
	return m
}

func randomTokens(seed uint64, n, vocab int) []int32 {
	rng, tokens := rand.New(rand.NewPCG(seed, 0)), make([]int32, n)
	for i := range tokens {
		tokens[i] = int32(rng.IntN(vocab))
	}
	return tokens
}

// rowsOf returns the rows for tokens[from:to].
func rowsOf(c *Cache, tokens []int32, from, to int) (rows []Row) {
	for p := from; p < min(to, len(tokens)); p++ {
		rows = append(rows, Row{Cache: c, Pos: p, Token: tokens[p]})
	}
	return rows
}

// prefill returns the logits [len(tokens)][Vocab] of a sequence, computed in chunks.
func prefill(t testing.TB, m *Model, tokens []int32, chunk, threads int) (all []float32) {
	b, c := m.NewBatch(), m.NewCache()
	defer c.Release()
	b.Threads = threads
	for at := 0; at < len(tokens); at += chunk {
		logits, err := m.Step(b, rowsOf(c, tokens, at, at+chunk))
		require.NoError(t, err)
		all = append(all, logits...)
	}
	return all
}

func sameBits(t testing.TB, want, got []float32) {
	t.Helper()
	require.Equal(t, len(want), len(got))
	for i, w := range want {
		if math.Float32bits(w) != math.Float32bits(got[i]) {
			t.Fatalf("value %d: want %x, got %x", i, w, got[i])
		}
	}
}

// oddShape has no width that is a whole number of panels, and heads wider than one panel.
var oddShape = llmtest.Options{Vocab: 45, Hidden: 108, Heads: 3, KVHeads: 1, FFN: 20, Experts: 5, TopK: 2, Untied: true}

func TestChunksAndThreadsChangeNoBit(t *testing.T) {
	m := loadTiny(t, oddShape)
	tokens := randomTokens(1, 2*PageTokens+5, m.Vocab)
	want := prefill(t, m, tokens, 1, 1)
	for _, c := range []struct{ chunk, threads int }{{1, 2}, {7, 1}, {33, 3}, {len(tokens), 2}} {
		sameBits(t, want, prefill(t, m, tokens, c.chunk, c.threads))
	}
}

func TestOtherSequencesChangeNoBit(t *testing.T) {
	m := loadTiny(t, llmtest.Options{})
	rng, b := rand.New(rand.NewPCG(2, 3)), m.NewBatch()
	var tokens [3][]int32
	var want [3][]float32
	var caches [3]*Cache
	for i := range tokens {
		tokens[i] = randomTokens(uint64(i), 40, m.Vocab)
		want[i], caches[i] = prefill(t, m, tokens[i], 1, 1), m.NewCache()
	}
	for step := range 16 {
		var rows []Row
		var logits []float32
		var next [3]int
		for i, c := range caches {
			next[i] = max(0, c.Len()-rng.IntN(2)) // may compute the last position again
		}
		for range 5 { // a sequence may have several runs of rows in one batch
			i := rng.IntN(3)
			run := rowsOf(caches[i], tokens[i], next[i], next[i]+rng.IntN(6))
			rows, logits = append(rows, run...), append(logits, want[i][next[i]*m.Vocab:][:len(run)*m.Vocab]...)
			next[i] += len(run)
		}
		b.Threads = 1 + step%2
		got, err := m.Step(b, rows)
		require.NoError(t, err)
		sameBits(t, logits, got)
	}
}

// TestGolden pins the bits, which must be the same on every architecture and with the build tag noasm.
func TestGolden(t *testing.T) {
	m := loadTiny(t, llmtest.Options{})
	h := fnv.New64a()
	require.NoError(t, binary.Write(h, binary.LittleEndian, prefill(t, m, randomTokens(1, 70, m.Vocab), 50, 1)))
	require.Equal(t, "8460fb280d179cac", fmt.Sprintf("%016x", h.Sum64()))
}

// TestSpreadExperts runs the stages as ranks do: each expert in a model that holds only its share, one row at a time.
func TestSpreadExperts(t *testing.T) {
	dir := writeTiny(t, llmtest.Options{})
	whole, err := Load(dir, nil)
	require.NoError(t, err)
	var parts [2]*Model
	for i := range parts {
		parts[i], err = Load(dir, func(_, e int) bool { return e%2 == i })
		require.NoError(t, err)
		require.Equal(t, whole.Digest, parts[i].Digest)
		require.Equal(t, int64(2*4*3*64*32*2), parts[i].ResidentExpertBytes(), "half of the experts, in bf16")
	}
	m, tokens := parts[0], randomTokens(4, 9, whole.Vocab)
	n, h, k := len(tokens), m.Hidden, m.TopK
	b, rows := m.NewBatch(), rowsOf(m.NewCache(), tokens, 0, n)
	x, xn, out := make([]float32, n*h), make([]float32, n*h), make([]float32, h)
	experts, weights, logits := make([]int32, n*k), make([]float32, n*k), make([]float32, n*m.Vocab)
	require.ErrorIs(t, m.Expert(b, 0, 1, out, out), ErrNotResident)
	require.NoError(t, b.Begin(rows))
	m.Embed(rows, x)
	for l := range m.Layers {
		m.Attend(b, l, x)
		m.Route(b, l, x, xn, experts, weights)
		sums := make([]float32, n*h)
		for slot, e := range experts {
			require.NoError(t, parts[e%2].Expert(b, l, int(e), xn[slot/k*h:][:h], out))
			for i, v := range out {
				sums[slot/k*h+i] += float32(weights[slot] * v)
			}
		}
		m.Residual(x, sums)
	}
	m.Head(b, x, logits)
	sameBits(t, prefill(t, whole, tokens, n, 1), logits)
}

func TestCacheGrowsWithUse(t *testing.T) {
	m := loadTiny(t, llmtest.Options{Context: 1 << 20})
	b, c, tokens := m.NewBatch(), m.NewCache(), randomTokens(1, PageTokens+1, m.Vocab)
	require.Zero(t, c.Bytes())
	_, err := m.Step(b, rowsOf(c, tokens, 0, len(tokens)))
	require.NoError(t, err)
	require.Equal(t, 2*PageTokens*m.KVBytesPerToken(), c.Bytes())

	// What an earlier sequence left in a page must not reach the next one.
	want := prefill(t, m, tokens[:5], 5, 1)
	for _, p := range c.pages {
		for i := range p.words {
			p.words[i] = float32(math.NaN())
		}
	}
	c.Truncate(0)
	got, err := m.Step(b, rowsOf(c, tokens, 0, 5))
	require.NoError(t, err)
	sameBits(t, want, got)

	c.Release()
	require.Zero(t, c.Bytes())
	require.Zero(t, c.Len())
}

func TestBeginRefusesUnknownTokens(t *testing.T) {
	m := loadTiny(t, llmtest.Options{})
	for _, token := range []int32{-1, 300} {
		err := m.NewBatch().Begin([]Row{{Cache: m.NewCache(), Token: token}})
		require.EqualError(t, err, fmt.Sprintf("row 0: token %d is outside the vocabulary of 300", token))
	}
}

func TestStepDoesNotAllocate(t *testing.T) {
	if race.Enabled {
		t.Skip("the race detector allocates")
	}
	m := loadTiny(t, llmtest.Options{})
	b, rows := m.NewBatch(), rowsOf(m.NewCache(), randomTokens(1, 6, m.Vocab), 0, 6)
	require.Zero(t, testing.AllocsPerRun(5, func() {
		if _, err := m.Step(b, rows); err != nil {
			t.Fatal(err)
		}
	}))
}

func TestRouteIsASoftmaxOverTheChosen(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		logits := rapid.SliceOfN(rapid.Float32Range(-20, 20), 8, 16).Draw(t, "logits")
		experts, weights := make([]int32, 3), make([]float32, 3)
		topK(experts, weights, logits)
		var sum float32
		for k, e := range experts {
			sum += weights[k]
			for other, v := range logits {
				earlier := false
				for _, taken := range experts[:k] {
					earlier = earlier || int(taken) == other
				}
				if !earlier {
					require.True(t, v < logits[e] || v == logits[e] && other >= int(e), "expert %d chosen before %d", e, other)
				}
			}
		}
		require.InDelta(t, 1, sum, 1e-6)
	})
}
