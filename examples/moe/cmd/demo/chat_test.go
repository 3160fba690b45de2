package main

import (
	"bytes"
	"testing"

	"github.com/serry-project/serry/examples/moe/internal/llm/llmtest"
	"github.com/serry-project/serry/examples/moe/internal/tokenizer/tokenizertest"

	"github.com/stretchr/testify/require"
)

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
