package cluster

import (
	"os"
	"testing"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/openai"
	"github.com/serry-project/serry/examples/moe/internal/source"
	"github.com/serry-project/serry/internal/model/tokenizer"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

func graniteConfig(t *testing.T) Config {
	m, err := source.Open(t.Context(), "ibm-granite/granite-3.1-1b-a400m-instruct", os.Stderr)
	require.NoError(t, err)
	return Config{Model: m, Workers: 4, Replicas: 2, Links: "auto", Rows: 256, PrefillRows: 32, KVBytes: 128 << 20, StallTimeout: patience}
}

func TestTwoKillsWithARepairBetweenOnGranite(t *testing.T) {
	long.Only(t)
	twoKills(t, graniteConfig(t))
}

func TestReplacementFetchesItsExpertsOnGranite(t *testing.T) {
	long.Only(t)
	replacementFetches(t, graniteConfig(t))
}

func TestRequestsResumeWithoutAPrefillOnGranite(t *testing.T) {
	long.Only(t)
	resumes(t, graniteConfig(t), 200, 1000, 2)
}

func TestFiftyKillsOnGranite(t *testing.T) {
	long.Only(t)
	cfg := graniteConfig(t)
	m := cfg.Model
	var requests []openai.Request
	for i, question := range []string{
		"Why is the sky blue?", "Write a Go function that reverses a string.", "東京について教えてください。",
		"Tell a story about a lighthouse keeper.", "What does SIGKILL do?", "Name three uses of the emoji 🦀.",
	} {
		text, err := m.Tokenizer.Chat([]tokenizer.Message{{Role: "system", Content: "Be brief."}, {Role: "user", Content: question}})
		require.NoError(t, err)
		req := request(uint64(i), 0, 20+4*i)
		req.Prompt, err = m.Tokenizer.Encode(text)
		require.NoError(t, err)
		requests = append(requests, req)
	}
	soak(t, cfg, 50, requests, 2*time.Second)
}
