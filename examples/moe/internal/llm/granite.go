package llm

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/serry-project/serry/examples/moe/internal/kernel"
	"github.com/serry-project/serry/examples/moe/internal/safetensors"
)

// CheckConfig returns an error if the config.json in a folder is not that of a supported model. It needs no other file.
func CheckConfig(dir string) error {
	_, err := readGraniteConfig(dir)
	return err
}

func readGraniteConfig(dir string) (Config, error) {
	path := filepath.Join(dir, "config.json")
	text, err := safetensors.ReadJSON(path)
	if err != nil {
		return Config{}, fmt.Errorf("reading the model's config: %w; a model folder needs config.json and safetensors weights", err)
	}
	config, err := parseGraniteConfig(text)
	if err != nil {
		return Config{}, fmt.Errorf("%s: %w", path, err)
	}
	return config, nil
}

// openGranite opens a Hugging Face folder.
func openGranite(dir string) (s *source, err error) {
	s = &source{}
	if s.config, err = readGraniteConfig(dir); err != nil {
		return nil, err
	}
	if s.files, err = safetensors.OpenFolder(dir); err != nil {
		return nil, err
	}
	s.layout, s.close = graniteLayout(s.config), s.files.Close
	bf16, err := s.checkTensors()
	if err != nil {
		s.close()
		return nil, err
	}
	if bf16 {
		s.config.weights = kernel.BF16
	}
	s.digest = func() ([sha256.Size]byte, error) {
		sum, err := s.files.Fingerprint()
		return sha256.Sum256(fmt.Appendf(sum[:], "%v", s.config)), err
	}
	return s, nil
}

// graniteConfig is the part of config.json that affects inference.
type graniteConfig struct {
	Vocab   int `json:"vocab_size"`
	Hidden  int `json:"hidden_size"`
	Layers  int `json:"num_hidden_layers"`
	Heads   int `json:"num_attention_heads"`
	KVHeads int `json:"num_key_value_heads"`
	HeadDim int `json:"head_dim"`
	Experts int `json:"num_local_experts"`
	TopK    int `json:"num_experts_per_tok"`
	FFN     int `json:"intermediate_size"`
	Context int `json:"max_position_embeddings"`

	Eps            float64 `json:"rms_norm_eps"`
	EmbeddingScale float64 `json:"embedding_multiplier"`
	AttentionScale float64 `json:"attention_multiplier"`
	ResidualScale  float64 `json:"residual_multiplier"`
	LogitsDivisor  float64 `json:"logits_scaling"`

	RopeTheta      float64     `json:"rope_theta"`
	RopeScaling    ropeSection `json:"rope_scaling"`
	RopeParameters ropeSection `json:"rope_parameters"` // replaces rope_theta and rope_scaling in transformers 5

	Activation    string         `json:"hidden_act"`
	AttentionBias bool           `json:"attention_bias"`
	TiedHead      bool           `json:"tie_word_embeddings"`
	Quantization  map[string]any `json:"quantization_config"`
}

// ropeSection is the object under rope_scaling or rope_parameters in config.json.
type ropeSection struct {
	Type    string  `json:"rope_type"`
	OldType string  `json:"type"`
	Theta   float64 `json:"rope_theta"`
}

func (r ropeSection) kind() string { return cmp.Or(r.Type, r.OldType, "default") }

func parseGraniteConfig(text []byte) (Config, error) {
	if err := checkArchitecture(text); err != nil {
		return Config{}, err
	}
	j := graniteConfig{ // the defaults of transformers
		Context: 2048, Eps: 1e-6, EmbeddingScale: 1, AttentionScale: 1, ResidualScale: 1, LogitsDivisor: 1,
		RopeTheta: 10000, Activation: "silu", Experts: 8, TopK: 2,
	}
	if err := json.Unmarshal(text, &j); err != nil {
		return Config{}, fmt.Errorf("not a valid model config: %w", err)
	}
	j.KVHeads = cmp.Or(j.KVHeads, j.Heads)
	j.RopeTheta = cmp.Or(j.RopeParameters.Theta, j.RopeScaling.Theta, j.RopeTheta)
	if err := cmp.Or(j.checkFeatures(), j.checkNumbers()); err != nil {
		return Config{}, err
	}
	return Config{
		Architecture: GraniteMoE, Vocab: j.Vocab, Hidden: j.Hidden, Layers: j.Layers, Heads: j.Heads, KVHeads: j.KVHeads,
		Experts: j.Experts, TopK: j.TopK, FFN: j.FFN, Context: j.Context, RopeBase: j.RopeTheta, Eps: j.Eps,
		embeddingScale: float32(j.EmbeddingScale), attentionScale: float32(j.AttentionScale),
		residualScale: float32(j.ResidualScale), logitsDivisor: float32(j.LogitsDivisor),
		gated: true, tiedHead: j.TiedHead, ropeFloat32: true, weights: kernel.F32, kv: kernel.F32,
	}, nil
}

// checkArchitecture rejects a config that is not for GraniteMoE. It must run before the rest is decoded, because other architectures give
// other types to the same fields.
func checkArchitecture(text []byte) error {
	var j struct {
		Architectures []string `json:"architectures"`
		ModelType     string   `json:"model_type"`
	}
	if err := json.Unmarshal(text, &j); err != nil {
		return fmt.Errorf("not a valid model config: %w", err)
	}
	if slices.Contains(j.Architectures, GraniteMoE) || len(j.Architectures) == 0 && j.ModelType == "granitemoe" {
		return nil
	}
	return fmt.Errorf("unsupported architecture %q; use a %s model, such as ibm-granite/granite-3.1-1b-a400m-instruct",
		cmp.Or(strings.Join(j.Architectures, ", "), j.ModelType), GraniteMoE)
}

func (j *graniteConfig) checkFeatures() error {
	switch {
	case j.Activation != "silu" && j.Activation != "swish":
		return fmt.Errorf(`unsupported hidden_act %q: only "silu" is implemented`, j.Activation)
	case j.AttentionBias:
		return errors.New("unsupported attention_bias: only attention without biases is implemented")
	case j.RopeScaling.kind() != "default":
		return fmt.Errorf("unsupported rope_scaling %q: only unscaled rotary embeddings are implemented", j.RopeScaling.kind())
	case j.RopeParameters.kind() != "default":
		return fmt.Errorf("unsupported rope_parameters %q: only unscaled rotary embeddings are implemented", j.RopeParameters.kind())
	case j.Quantization != nil:
		return errors.New("unsupported quantization_config: use the model's bf16, f16 or f32 weights")
	}
	return nil
}

func (j *graniteConfig) checkNumbers() error {
	err := checkDimensions([]dimension{
		{"vocab_size", j.Vocab, 1, 1 << 20}, {"hidden_size", j.Hidden, 4, 1 << 15}, {"num_hidden_layers", j.Layers, 1, 256},
		{"num_attention_heads", j.Heads, 1, 256}, {"num_key_value_heads", j.KVHeads, 1, j.Heads},
		{"num_local_experts", j.Experts, 1, 1024}, {"num_experts_per_tok", j.TopK, 1, j.Experts},
		{"intermediate_size", j.FFN, 4, 1 << 17}, {"max_position_embeddings", j.Context, 1, 1 << 24},
	})
	switch {
	case err != nil:
		return err
	case j.Hidden%(2*j.Heads) != 0:
		return fmt.Errorf("hidden_size %d does not split into %d heads of an even width", j.Hidden, j.Heads)
	case j.HeadDim != 0 && j.HeadDim != j.Hidden/j.Heads:
		return fmt.Errorf("unsupported head_dim %d: want hidden_size / num_attention_heads = %d", j.HeadDim, j.Hidden/j.Heads)
	case j.Heads%j.KVHeads != 0:
		return fmt.Errorf("num_key_value_heads %d does not divide num_attention_heads %d", j.KVHeads, j.Heads)
	}
	for _, f := range []struct {
		name         string
		value, above float64
	}{
		{"rope_theta", j.RopeTheta, 1}, {"rms_norm_eps", j.Eps, 0}, {"embedding_multiplier", j.EmbeddingScale, 0},
		{"attention_multiplier", j.AttentionScale, 0}, {"residual_multiplier", j.ResidualScale, 0}, {"logits_scaling", j.LogitsDivisor, 0},
	} {
		if f.value > 1e12 || float64(float32(f.value)) <= f.above {
			return fmt.Errorf("%s is %v, want more than %v and at most 1e12", f.name, f.value, f.above)
		}
	}
	return nil
}

func graniteLayout(c Config) layout {
	h, kv := c.Hidden, c.KVHeads*c.HeadDim()
	l := layout{embed: named("model.embed_tokens.weight", c.Vocab, h), norm: named("model.norm.weight", h)}
	if c.tiedHead {
		l.unused = "lm_head.weight"
	} else {
		l.head = named("lm_head.weight", c.Vocab, h)
	}
	for i := range c.Layers {
		weight := func(name string, shape ...int) tensor {
			return named(fmt.Sprintf("model.layers.%d.%s.weight", i, name), shape...)
		}
		y := layerLayout{
			attnNorm: weight("input_layernorm", h), ffnNorm: weight("post_attention_layernorm", h),
			q: weight("self_attn.q_proj", h, h), k: weight("self_attn.k_proj", kv, h),
			v: weight("self_attn.v_proj", kv, h), o: weight("self_attn.o_proj", h, h),
			router: weight("block_sparse_moe.router.layer", c.Experts, h),
		}
		up := weight("block_sparse_moe.input_linear", c.Experts, 2*c.FFN, h) // the gate's rows come first
		down := weight("block_sparse_moe.output_linear", c.Experts, h, c.FFN)
		for e := range c.Experts {
			up.index, down.index = e, e
			y.up, y.down = append(y.up, up), append(y.down, down)
		}
		l.layers = append(l.layers, y)
	}
	return l
}
