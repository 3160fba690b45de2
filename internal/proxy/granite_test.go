package proxy

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/model/hub"
	"github.com/serry-project/serry/internal/model/tokenizer"
	"github.com/serry-project/serry/internal/testing/long"
)

func TestChatHitsWithGranite(t *testing.T) {
	long.Only(t)
	dir, err := hub.Resolve(t.Context(), "ibm-granite/granite-3.1-1b-a400m-instruct", os.Stderr)
	require.NoError(t, err)
	words, err := tokenizer.Load(dir)
	require.NoError(t, err)
	system := strings.Repeat("Answer in 3 words, naïvely. 你好。", 50)
	tokens, err := words.Encode("<|start_of_role|>system<|end_of_role|>" + system + "<|end_of_text|>\n<|start_of_role|>user<|end_of_role|>Why?<|end_of_text|>\n")
	require.NoError(t, err)
	chatHits(t, words, system, tokens)
}
