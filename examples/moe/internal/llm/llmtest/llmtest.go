// Package llmtest writes tiny random Granite models for tests.
package llmtest

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// Options describes the model. Zero fields take the default in their comment.
type Options struct {
	Vocab   int // 300
	Hidden  int // 64
	Layers  int // 2
	Heads   int // 4
	KVHeads int // 2
	Experts int // 8
	TopK    int // 3
	FFN     int // 32
	Context int // 512
	Shards  int // 1, which writes model.safetensors without an index
	Seed    uint64
	Float32 bool           // store the same values as F32 instead of BF16
	Untied  bool           // give the model its own lm_head
	Config  map[string]any // entries that replace those of config.json
}

// WriteModel writes config.json and the weights of a GraniteMoeForCausalLM model into dir, which it creates. The same
// options give the same files. It writes no tokenizer.
func WriteModel(t testing.TB, dir string, o Options) {
	t.Helper()
	o.Vocab, o.Hidden, o.Layers = cmp.Or(o.Vocab, 300), cmp.Or(o.Hidden, 64), cmp.Or(o.Layers, 2)
	o.Heads, o.KVHeads, o.Experts = cmp.Or(o.Heads, 4), cmp.Or(o.KVHeads, 2), cmp.Or(o.Experts, 8)
	o.TopK, o.FFN, o.Context = cmp.Or(o.TopK, 3), cmp.Or(o.FFN, 32), cmp.Or(o.Context, 512)
	config := map[string]any{
		"architectures": []string{"GraniteMoeForCausalLM"}, "model_type": "granitemoe", "torch_dtype": "bfloat16",
		"vocab_size": o.Vocab, "hidden_size": o.Hidden, "num_hidden_layers": o.Layers, "intermediate_size": o.FFN,
		"num_attention_heads": o.Heads, "num_key_value_heads": o.KVHeads, "max_position_embeddings": o.Context,
		"num_local_experts": o.Experts, "num_experts_per_tok": o.TopK, "tie_word_embeddings": !o.Untied,
		"attention_multiplier": 0.3, "embedding_multiplier": 1.5, "residual_multiplier": 0.7, "logits_scaling": 0.6,
		"hidden_act": "silu", "attention_bias": false, "rms_norm_eps": 1e-6, "rope_theta": 10000, "rope_scaling": nil,
		"bos_token_id": 0, "eos_token_id": 0, "pad_token_id": 0,
	}
	maps.Copy(config, o.Config)
	require.NoError(t, os.MkdirAll(dir, 0o755))
	write := func(name string, data []byte) {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), data, 0o644))
	}
	write("config.json", marshal(t, config))

	all := o.tensors()
	if o.Shards <= 1 {
		write("model.safetensors", encode(t, all))
		return
	}
	shardOf := map[string]string{}
	for i := range o.Shards {
		file := fmt.Sprintf("model-%05d-of-%05d.safetensors", i+1, o.Shards)
		part := all[i*len(all)/o.Shards : (i+1)*len(all)/o.Shards]
		write(file, encode(t, part))
		for _, x := range part {
			shardOf[x.name] = file
		}
	}
	write("model.safetensors.index.json", marshal(t, map[string]any{"metadata": map[string]any{}, "weight_map": shardOf}))
}

// tensor is one generated tensor, with its data as the file stores it.
type tensor struct {
	name, dtype string
	shape       []int
	data        []byte
}

func (o Options) tensors() (all []tensor) {
	rng := rand.New(rand.NewPCG(o.Seed, 1))
	add := func(name string, shape ...int) {
		x, n := tensor{name: name + ".weight", dtype: "BF16", shape: shape}, 1
		for _, d := range shape {
			n *= d
		}
		mean, spread := 0.0, math.Sqrt(3/float64(shape[len(shape)-1]))
		if len(shape) == 1 { // the gain of a norm
			mean, spread = 1, 0.25
		}
		for range n {
			v := mean + float64(spread*float64(rng.IntN(2001)-1000))/1000
			if o.Float32 {
				x.dtype, x.data = "F32", append(x.data, 0, 0)
			}
			x.data = binary.LittleEndian.AppendUint16(x.data, uint16(math.Float32bits(float32(v))>>16))
		}
		all = append(all, x)
	}
	h, kv := o.Hidden, o.Hidden/o.Heads*o.KVHeads
	add("model.embed_tokens", o.Vocab, h)
	add("model.norm", h)
	for l := range o.Layers {
		p := fmt.Sprintf("model.layers.%d.", l)
		add(p+"input_layernorm", h)
		add(p+"post_attention_layernorm", h)
		add(p+"self_attn.q_proj", h, h)
		add(p+"self_attn.k_proj", kv, h)
		add(p+"self_attn.v_proj", kv, h)
		add(p+"self_attn.o_proj", h, h)
		add(p+"block_sparse_moe.router.layer", o.Experts, h)
		add(p+"block_sparse_moe.input_linear", o.Experts, 2*o.FFN, h)
		add(p+"block_sparse_moe.output_linear", o.Experts, h, o.FFN)
	}
	if o.Untied {
		add("lm_head", o.Vocab, h)
	}
	return all
}

// encode returns a safetensors file.
func encode(t testing.TB, tensors []tensor) []byte {
	header := map[string]any{"__metadata__": map[string]string{"format": "pt"}}
	var data []byte
	for _, x := range tensors {
		header[x.name] = map[string]any{"dtype": x.dtype, "shape": x.shape, "data_offsets": []int{len(data), len(data) + len(x.data)}}
		data = append(data, x.data...)
	}
	text := marshal(t, header)
	return append(append(binary.LittleEndian.AppendUint64(nil, uint64(len(text))), text...), data...)
}

func marshal(t testing.TB, v any) []byte {
	text, err := json.Marshal(v)
	require.NoError(t, err)
	return text
}
