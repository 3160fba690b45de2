package main

import (
	"bytes"
	"io"
	"testing"

	"github.com/serry-project/serry/examples/moe/internal/llm/llmtest"
	"github.com/serry-project/serry/examples/moe/model"
	"github.com/serry-project/serry/examples/moe/serve"
	"github.com/serry-project/serry/internal/model/tokenizer/tokenizertest"

	"github.com/stretchr/testify/require"
)

// For the byte model, the demo asks what package serve would be asked.
func TestWorkloadEqualsPackageServe(t *testing.T) {
	o := options{weights: weights, ranks: 1, replicas: 1, prompts: 2, maxTokens: 5, flip: -1, sampling: serve.Sampling{Temperature: 0.7, TopK: 40, Seed: 1}}
	l, err := newWorkload(t.Context(), &o, io.Discard)
	require.NoError(t, err)
	require.NoError(t, l.answer(t.Context(), o, io.Discard))
	m, err := model.Load(weights, nil)
	require.NoError(t, err)
	want, err := serve.Reference(t.Context(), m, serve.Config{Prompts: prompts[:2], Max: 5, Sampling: o.sampling}, nil)
	require.NoError(t, err)
	require.Equal(t, want, l.want)
}

// The demo runs on a Hugging Face folder, with its tokenizer and chat template.
func TestModelFolder(t *testing.T) {
	model, dir := t.TempDir(), t.TempDir()
	llmtest.WriteModel(t, model, llmtest.Options{Vocab: tokenizertest.Vocab})
	tokenizertest.Write(t, model)
	var stdout, stderr bytes.Buffer
	require.Zero(t, run([]string{"--out", dir, "--model", model, "--max", "30"}, &stdout, &stderr), "%s%s", &stdout, &stderr)
	require.Contains(t, stdout.String(), "tokens per second")
	r, _ := readReport(t, dir)
	require.True(t, r.Identical)
	require.Equal(t, chatPrompts, r.Prompts)
	require.Len(t, r.Kills, 2)
	require.Len(t, r.Rejoins, 2)

	require.Equal(t, 2, run([]string{"--model", model, "--weights", weights}, &stdout, &stderr))
}
