package bench

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// tokensAt builds a stream from {arrival in ms, rank, rows of the step, epoch} for each token.
func tokensAt(specs ...[4]int) (tokens []streamedToken) {
	for i, s := range specs {
		tokens = append(tokens, streamedToken{ID: int32(i), Rank: s[1], Hash: fmt.Sprint(i),
			arrived: time.UnixMilli(int64(s[0])), step: serverStep{s[2], uint64(s[3])}})
	}
	return tokens
}

func TestServingKillAnalysis(t *testing.T) {
	const ms = time.Millisecond
	normal := stepTimes{}
	normal.add([][]streamedToken{tokensAt([4]int{0, 0, 99, 1}, [4]int{100, 0, 8, 1}, [4]int{190, 0, 8, 1}, [4]int{900, 0, 8, 1}, [4]int{1200, 0, 48, 1})})
	require.Equal(t, []time.Duration{100 * ms, 100 * ms, 200 * ms, 300 * ms}, []time.Duration{normal.of(1), normal.of(8), normal.of(28), normal.of(60)})

	// Rank 1 is killed at 195 ms, with the tokens of one step still on their way. The last step is after the takeover.
	run := func() [][]streamedToken {
		return [][]streamedToken{
			tokensAt([4]int{100, 0, 8, 1}, [4]int{200, 0, 8, 1}, [4]int{330, 0, 8, 2}, [4]int{590, 0, 28, 2}, [4]int{2000, 0, 8, 2}),
			tokensAt([4]int{100, 1, 8, 1}, [4]int{200, 1, 8, 1}, [4]int{591, 2, 28, 2}, [4]int{2000, 2, 8, 2}),
		}
	}
	killed := time.UnixMilli(195)
	k := analyzeKill(run(), run(), normal, 1, killed)
	require.Equal(t, servingKill{Rank: 1, AtKill: &streamPause{130 * ms, 8, 100 * ms}, DuringTakeover: &streamPause{260 * ms, 28, 200 * ms},
		TakenOver: 1, Takeover: 396 * ms, Tokens: 9}, k)
	res := new(Result)
	(&killReport{Kills: []servingKill{k}}).judge(res)
	require.Empty(t, res.Violations)
	require.Equal(t, Figure{"longest pause beyond a normal step", 30 * ms}, res.Figures[1])

	wrong := run()
	wrong[1][2].Hash, wrong[0][4].ID = "other bits", 77
	(&killReport{Kills: []servingKill{analyzeKill(wrong, run(), normal, 1, killed)}}).judge(res)
	require.Len(t, res.Violations, 1)
	require.Contains(t, res.Violations[0], "2 of 9 tokens")
}

func TestServingRatios(t *testing.T) {
	cfg := ServingDefaults()
	rates := func(rate float64, promptTokens int) []tokenRates {
		r := tokenRates{rate, []float64{rate}, promptTokens}
		return []tokenRates{r, r, r}
	}
	rows, err := throughputRows(cfg.workloads(), rates(8, 500), rates(10, 500))
	require.NoError(t, err)
	var out strings.Builder
	(&servingReport{Throughput: rows}).print(&out)
	require.Regexp(t, `1 request .* 0.80x\n +16 requests .* 0.80x\n +prefill of 500 tokens`, out.String())

	_, err = throughputRows(cfg.workloads(), rates(8, 500), rates(10, 501))
	require.ErrorContains(t, err, "500 tokens in the server and 501 in vLLM")
}

func TestServingClientRefusesShortAnswers(t *testing.T) {
	const token = `data: {"choices": [{"trace": [{"id": 5, "rank": 1, "logits_hash": "ab"}]}]}` + "\n\n"
	for body, want := range map[string]string{
		`{"usage": {"completion_tokens": 1}}`: "has 1 tokens, want 2",
		token:                                 "broke off after 1 of 2",
		token + "data: [DONE]\n\n":            "ended after 1 of 2",
		token + `data: {"error": "no room"}`:  "no room",
	} {
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, body) }))
		c, req := newServingClient(s.URL), completionRequest{MaxTokens: 2}
		_, err := c.stream(t.Context(), req, func(int) {})
		if body[0] == '{' {
			_, err = c.complete(t.Context(), req)
		}
		require.ErrorContains(t, err, want)
		s.Close()
	}
}

func TestServingFlags(t *testing.T) {
	for args, want := range map[string]string{
		"--kills 3":                       "--kills needs --model",
		"--model m --ranks 3":             "--ranks cannot be used with --model",
		"--model m --server /nonexistent": "go build -o build/serve",
		"--model m --vllm /nonexistent":   "scripts/vllm.sh",
		"--model m --repeat 0 --kills 0":  "--repeat 0: want at least 1",
	} {
		c := Command()
		c.SetArgs(strings.Fields("ep -q " + args))
		c.SetOut(io.Discard)
		c.SetErr(io.Discard)
		err := c.Execute()
		require.ErrorContains(t, err, want)
		require.ErrorAs(t, err, new(*UsageError))
	}
}
