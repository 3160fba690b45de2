package llm

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"strings"

	"github.com/serry-project/serry/examples/moe/internal/kernel"
	"github.com/serry-project/serry/examples/moe/internal/safetensors"
	"github.com/serry-project/serry/examples/moe/weights"
)

// Embedded is the path that stands for the byte model which is built into the program.
const Embedded = "embedded"

// openByteModel opens a file written by examples/moe/train, or Embedded.
func openByteModel(path string) (s *source, err error) {
	var t *safetensors.Tensors
	s = &source{close: func() {}}
	if path == Embedded {
		t, err = safetensors.NewTensors(path, strings.NewReader(weights.Model), int64(len(weights.Model)))
		s.digest = func() ([sha256.Size]byte, error) { return sha256.Sum256([]byte(weights.Model)), nil }
	} else {
		var f io.Closer
		t, f, err = safetensors.OpenTensors(path)
		s.close = func() { f.Close() }
		s.digest = func() ([sha256.Size]byte, error) { return hashFile(path) }
	}
	if err != nil {
		return nil, err
	}
	s.files = safetensors.Single(t)
	if s.config, err = parseByteConfig(t.Metadata); err != nil {
		s.close()
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	s.layout = byteLayout(s.config)
	if _, err := s.checkTensors(); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

func parseByteConfig(metadata map[string]string) (Config, error) {
	text, ok := metadata["config"]
	if !ok {
		return Config{}, errors.New(`the metadata have no "config": not a file written by examples/moe/train; for a Hugging Face model, give its folder`)
	}
	var j struct {
		Vocab, Hidden, Layers, Heads, Experts, FFN, Context int

		TopK     int     `json:"top_k"`
		RopeBase float64 `json:"rope_base"`
		Eps      float64
	}
	d := json.NewDecoder(strings.NewReader(text))
	d.DisallowUnknownFields()
	if err := d.Decode(&j); err != nil {
		return Config{}, fmt.Errorf("the metadata's config %s: %w", text, err)
	}
	c := Config{
		Architecture: ByteModel, Vocab: j.Vocab, Hidden: j.Hidden, Layers: j.Layers, Heads: j.Heads, KVHeads: j.Heads,
		Experts: j.Experts, TopK: j.TopK, FFN: j.FFN, Context: j.Context, RopeBase: j.RopeBase, Eps: j.Eps,
		embeddingScale: 1, residualScale: 1, logitsDivisor: 1, qkNorm: true, weights: kernel.F32Unfused, kv: kernel.F32Unfused,
	}
	if err := checkByteConfig(c); err != nil {
		return Config{}, fmt.Errorf("the metadata's config: %w", err)
	}
	c.attentionScale = float32(1 / math.Sqrt(float64(c.HeadDim())))
	return c, nil
}

func checkByteConfig(c Config) error {
	err := checkDimensions([]dimension{
		{"vocab", c.Vocab, 256, 256}, {"hidden", c.Hidden, 4, 4096}, {"layers", c.Layers, 1, 64},
		{"heads", c.Heads, 1, 64}, {"experts", c.Experts, 4, 256}, {"top_k", c.TopK, 1, 16},
		{"ffn", c.FFN, 4, 16384}, {"context", c.Context, 4, 8192},
	})
	switch {
	case err != nil:
		return err
	case c.Hidden%(4*c.Heads) != 0:
		return fmt.Errorf("hidden %d over %d heads: want a multiple of 4 for each head", c.Hidden, c.Heads)
	case c.TopK > c.Experts:
		return fmt.Errorf("top_k is %d, want at most the %d experts", c.TopK, c.Experts)
	case !(c.RopeBase > 1 && c.RopeBase < 1e9) || !(c.Eps > 0 && c.Eps < 1):
		return fmt.Errorf("rope_base %v and eps %v: want 1 < rope_base < 1e9 and 0 < eps < 1", c.RopeBase, c.Eps)
	}
	return nil
}

func byteLayout(c Config) layout {
	h, d := c.Hidden, c.HeadDim()
	l := layout{embed: named("embed", c.Vocab, h), norm: named("norm", h), head: named("head", c.Vocab, h)}
	for i := range c.Layers {
		p := fmt.Sprintf("layers.%d.", i)
		y := layerLayout{
			attnNorm: named(p+"attn_norm", h), ffnNorm: named(p+"ffn_norm", h), qNorm: named(p+"q_norm", d), kNorm: named(p+"k_norm", d),
			q: named(p+"wq", h, h), k: named(p+"wk", h, h), v: named(p+"wv", h, h), o: named(p+"wo", h, h),
			router: named(p+"router", c.Experts, h),
		}
		for e := range c.Experts {
			y.up = append(y.up, named(fmt.Sprintf("%sexperts.%d.up", p, e), c.FFN, h))
			y.down = append(y.down, named(fmt.Sprintf("%sexperts.%d.down", p, e), h, c.FFN))
		}
		l.layers = append(l.layers, y)
	}
	return l
}

func hashFile(path string) (sum [sha256.Size]byte, err error) {
	f, err := os.Open(path)
	if err != nil {
		return sum, fmt.Errorf("hashing the weights: %w", err)
	}
	defer f.Close()
	h := sha256.New()
	if _, err := io.Copy(h, f); err != nil {
		return sum, fmt.Errorf("hashing the weights %s: %w", path, err)
	}
	h.Sum(sum[:0])
	return sum, nil
}
