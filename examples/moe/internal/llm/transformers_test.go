package llm

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/model/hub"
	"github.com/serry-project/serry/internal/model/tokenizer"
	"github.com/serry-project/serry/internal/testing/long"
)

const repository = "../../../.."

func graniteFolder(t testing.TB) string {
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Minute)
	defer cancel()
	dir, err := hub.Resolve(ctx, "ibm-granite/granite-3.1-1b-a400m-instruct", os.Stderr)
	require.NoError(t, err)
	return dir
}

type topTokens struct {
	Tokens []int
	Logits []float32
}

// runTransformers returns what transformers predicts at every position of the sequences.
func runTransformers(t *testing.T, dir string, sequences [][]int32) (want []topTokens) {
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Minute)
	defer cancel()
	own := filepath.Join(repository, "build/venv/bin/python")
	python := cmp.Or(os.Getenv("SERRY_TEST_PYTHON"), own)
	if _, err := os.Stat(python); python == own && err != nil {
		out, err := exec.CommandContext(ctx, filepath.Join(repository, "scripts/python.sh")).CombinedOutput()
		require.NoError(t, err, "make python: %s", out)
	}
	input, err := json.Marshal(sequences)
	require.NoError(t, err)
	cmd := exec.CommandContext(ctx, python, "testdata/reference.py", dir)
	cmd.Stdin, cmd.Stderr = bytes.NewReader(input), os.Stderr
	out, err := cmd.Output()
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(out, &want))
	require.Len(t, want, len(sequences))
	return want
}

// compareWithTransformers feeds both implementations the same tokens. It returns the number of positions, at how many
// the top token is the same, and the median difference of its logit.
func compareWithTransformers(t *testing.T, dir string, sequences [][]int32) (positions, same int, median float64) {
	want := runTransformers(t, dir, sequences)
	m, err := Load(dir, nil)
	require.NoError(t, err)
	var differences []float64
	for i, tokens := range sequences {
		require.Len(t, want[i].Tokens, len(tokens))
		logits := prefill(t, m, tokens, 128, 2)
		for p, token := range want[i].Tokens {
			row := logits[p*m.Vocab:][:m.Vocab]
			if slices.Index(row, slices.Max(row)) == token {
				same++
			}
			differences = append(differences, math.Abs(float64(row[token]-want[i].Logits[p])))
		}
	}
	slices.Sort(differences)
	positions = len(differences)
	t.Logf("same top token at %d of %d positions; its logit differs by %.2g at the median and %.2g at most",
		same, positions, differences[positions/2], differences[positions-1])
	return positions, same, differences[positions/2]
}

func TestGraniteMatchesTransformers(t *testing.T) {
	long.Only(t)
	dir := graniteFolder(t)
	tok, err := tokenizer.Load(dir)
	require.NoError(t, err)
	texts := []string{
		"<|start_of_role|>user<|end_of_role|>What is 17 times 23?<|end_of_text|>\n<|start_of_role|>assistant<|end_of_role|>" +
			"17 × 23 = 17 × 20 + 17 × 3 = 340 + 51 = 391.<|end_of_text|>\n",
		"长江是亚洲最长的河流，它发源于青藏高原，最后在上海附近流入东海。東京の春は桜がきれいで、多くの人が公園で花見をします。서울은 대한민국의 수도입니다.",
		"Der Zug nach München fährt heute von Gleis 7. Le marché ouvre à huit heures. ¿Dónde está la biblioteca? Москва стоит на реке.",
		"Shipped it 🚀🎉 then the build broke 😭👩‍💻\n\n\t\t- tabs\r\n        - spaces   \n\n\n{\"id\": 4217, \"tags\": [\"a\", null], \"price\": 19.99}",
	}
	for file, length := range map[string]int{"LICENSE": 4000, "examples/moe/train/net.py": 1200, "examples/moe/model/corpus.go": 1200} {
		text, err := os.ReadFile(filepath.Join(repository, file))
		require.NoError(t, err)
		texts = append(texts, string(text[:min(length, len(text))]))
	}
	sequences := make([][]int32, len(texts))
	for i, text := range texts {
		sequences[i], err = tok.Encode(text)
		require.NoError(t, err)
	}
	positions, same, median := compareWithTransformers(t, dir, sequences)
	require.GreaterOrEqual(t, positions, 1000)
	require.GreaterOrEqual(t, 100*same, 99*positions)
	require.Less(t, median, 1e-3)
}

// TestOddShapesMatchTransformers covers what Granite does not: padded panels, shards, an untied head, long positions.
func TestOddShapesMatchTransformers(t *testing.T) {
	long.Only(t)
	o := oddShape
	o.Shards, o.Context = 2, 4096
	positions, same, median := compareWithTransformers(t, writeTiny(t, o), [][]int32{randomTokens(1, o.Context, o.Vocab)})
	require.GreaterOrEqual(t, 100*same, 99*positions)
	require.Less(t, median, 1e-4)
}

func BenchmarkGraniteLoad(b *testing.B) {
	dir := graniteFolder(b)
	for b.Loop() {
		_, err := Load(dir, func(_, e int) bool { return e%2 == 0 })
		require.NoError(b, err)
	}
}

// BenchmarkGranite measures one process. The tokens are random, and the positions before them hold zeros.
func BenchmarkGranite(b *testing.B) {
	m, err := Load(graniteFolder(b), nil)
	require.NoError(b, err)
	for _, c := range []struct{ sequences, rows, context, threads int }{
		{1, 1, 64, 1}, {1, 1, 64, 2}, {1, 1, 8192, 1}, {16, 1, 128, 1}, {1, 256, 0, 1}, {1, 256, 0, 2}, {1, 256, 8192, 1},
	} {
		b.Run(fmt.Sprintf("sequences=%d/rows=%d/context=%d/threads=%d", c.sequences, c.rows, c.context, c.threads), func(b *testing.B) {
			batch, x, logits := m.NewBatch(), make([]float32, c.sequences*m.Hidden), make([]float32, c.sequences*m.Vocab)
			batch.Threads = c.threads
			var rows []Row
			for s := range c.sequences {
				cache := m.NewCache()
				defer cache.Release()
				cache.reserve(c.context + c.rows)
				for _, p := range cache.pages {
					clear(p.words) // untouched memory would all be one page of zeros
				}
				cache.n = c.context
				rows = append(rows, rowsOf(cache, randomTokens(uint64(s), c.context+c.rows, m.Vocab), c.context, c.context+c.rows)...)
			}
			for b.Loop() {
				hidden, err := m.Forward(batch, rows)
				require.NoError(b, err)
				copy(x, hidden[len(hidden)-len(x):])
				m.Head(batch, x, logits)
			}
			b.ReportMetric(float64(b.N*len(rows))/b.Elapsed().Seconds(), "tokens/s")
		})
	}
}
