package llm

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/examples/moe/internal/llm/llmtest"
)

func TestShardsAndFloat32GiveTheSameModel(t *testing.T) {
	single, sharded := loadTiny(t, llmtest.Options{}), loadTiny(t, llmtest.Options{Shards: 3})
	wide, tokens := loadTiny(t, llmtest.Options{Float32: true}), randomTokens(1, 8, single.Vocab)
	require.Equal(t, single.Digest, sharded.Digest)
	require.Equal(t, 2*single.ExpertBytes(), wide.ExpertBytes())
	sameBits(t, prefill(t, single, tokens, 8, 1), prefill(t, sharded, tokens, 8, 1))
	sameBits(t, prefill(t, single, tokens, 8, 1), prefill(t, wide, tokens, 8, 1))

	require.NotEqual(t, single.Digest, loadTiny(t, llmtest.Options{Seed: 1}).Digest)
	require.NotEqual(t, single.Digest, loadTiny(t, llmtest.Options{Config: map[string]any{"logits_scaling": 2}}).Digest)
}

func TestConfigAsOtherToolsWriteIt(t *testing.T) {
	dir := writeTiny(t, llmtest.Options{Config: map[string]any{
		"architectures": nil, "rope_theta": nil, "head_dim": 16,
		"rope_parameters": map[string]any{"rope_type": "default", "rope_theta": 5e5},
	}})
	editFile(t, dir, "config.json", func(b []byte) []byte { return append([]byte("\ufeff"), append(b, "\r\n"...)...) })
	c, err := ReadConfig(dir + "/")
	require.NoError(t, err)
	require.Equal(t, 5e5, c.RopeBase)
}

func TestUnsupportedConfigs(t *testing.T) {
	for _, c := range []struct {
		key   string
		value any
		want  string
	}{
		{"architectures", []string{"LlamaForCausalLM"}, `config.json: unsupported architecture "LlamaForCausalLM"; use a GraniteMoeForCausalLM model`},
		{"hidden_act", "gelu", `unsupported hidden_act "gelu"`},
		{"attention_bias", true, "unsupported attention_bias"},
		{"rope_scaling", map[string]any{"type": "linear", "factor": 2}, `unsupported rope_scaling "linear"`},
		{"rope_parameters", map[string]any{"rope_type": "yarn"}, `unsupported rope_parameters "yarn"`},
		{"quantization_config", map[string]any{"bits": 4}, "unsupported quantization_config"},
		{"head_dim", 8, "unsupported head_dim 8"},
		{"num_key_value_heads", 3, "num_key_value_heads 3 does not divide num_attention_heads 4"},
		{"num_attention_heads", 0, "num_attention_heads is 0"},
		{"num_experts_per_tok", 9, "num_experts_per_tok is 9"},
		{"logits_scaling", 0, "logits_scaling is 0, want more than 0"},
		{"hidden_size", "wide", "not a valid model config"},
		{"vocab_size", 301, `tensor "model.embed_tokens.weight" has shape [300 64], want [301 64]`},
		{"num_hidden_layers", 1, "is no part of a model of 1 layers"},
		{"tie_word_embeddings", false, `tensor "lm_head.weight" is missing`},
	} {
		_, err := ReadConfig(writeTiny(t, llmtest.Options{Config: map[string]any{c.key: c.value}}))
		require.ErrorContains(t, err, c.want)
	}
}

// editFile replaces a file's content, or removes the file if edit is nil.
func editFile(t *testing.T, dir, name string, edit func([]byte) []byte) {
	path := filepath.Join(dir, name)
	b, err := os.ReadFile(path)
	require.NoError(t, err)
	require.NoError(t, os.Remove(path))
	if edit != nil {
		require.NoError(t, os.WriteFile(path, edit(b), 0o600))
	}
}

func TestDamagedFolders(t *testing.T) {
	const shard, index = "model-00002-of-00002.safetensors", "model.safetensors.index.json"
	cut := func(b []byte) []byte { return b[:len(b)/2] }
	text := func(s string) func([]byte) []byte { return func([]byte) []byte { return []byte(s) } }
	for _, c := range []struct {
		shards int
		file   string
		edit   func([]byte) []byte
		want   string
	}{
		{1, "config.json", nil, "a model folder needs config.json"},
		{1, "config.json", cut, "not a valid model config"},
		{1, "model.safetensors", nil, "download the model's safetensors weights"},
		{1, "model.safetensors", cut, "the file is truncated; download the file again"},
		{1, "model.safetensors", func(b []byte) []byte { return append(b[:len(b)-2], 0xc0, 0x7f) }, `output_linear.weight" holds NaN`},
		{2, shard, nil, "no such file or directory; download the file again"},
		{2, shard, cut, "the file is truncated"},
		{2, index, cut, "not a valid shard index"},
		{2, index, text(`{"weight_map":{"a":"../b"}}`), "outside the model's folder"},
		{2, index, text(`{"weight_map":{"a":"` + shard + `"}}`), "which does not have it"},
	} {
		dir := writeTiny(t, llmtest.Options{Shards: c.shards})
		editFile(t, dir, c.file, c.edit)
		_, err := Load(dir, nil)
		require.ErrorContains(t, err, c.want)
		require.ErrorContains(t, err, filepath.Base(c.file))
	}
}

func TestTruncationDuringAndAfterLoad(t *testing.T) {
	dir, tokens := writeTiny(t, llmtest.Options{}), []int32{1, 2, 3}
	m, err := Load(dir, nil)
	require.NoError(t, err)
	want := prefill(t, m, tokens, 3, 1)
	_, err = Load(dir, func(int, int) bool { // called after the headers were checked
		require.NoError(t, os.Truncate(filepath.Join(dir, "model.safetensors"), 50_000))
		return true
	})
	require.ErrorContains(t, err, "was the file truncated or replaced?")
	sameBits(t, want, prefill(t, m, tokens, 3, 1))
}

func FuzzConfig(f *testing.F) {
	text, err := os.ReadFile(filepath.Join(writeTiny(f, llmtest.Options{}), "config.json"))
	require.NoError(f, err)
	f.Add(text)
	f.Add([]byte(`{"vocab":256,"hidden":8,"layers":1,"heads":1,"experts":8,"top_k":2,"ffn":16,"context":8,"rope_base":10,"eps":1e-6}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		c, err := parseGraniteConfig(text)
		if err != nil {
			if c, err = parseByteConfig(map[string]string{"config": string(text)}); err != nil {
				return
			}
		}
		require.Equal(t, c.Hidden, c.HeadDim()/2*2*(c.Heads/c.KVHeads)*c.KVHeads)
		require.LessOrEqual(t, c.TopK, c.Experts)
		require.Positive(t, min(c.DenseBytes(), c.ExpertBytes(), c.KVBytesPerToken()))
	})
}
