package llm

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/examples/moe/internal/kernel"
	"github.com/serry-project/serry/internal/base/bytesize"
)

// The values of Config.Architecture.
const (
	ByteModel  = "ByteModel"
	GraniteMoE = "GraniteMoeForCausalLM"
)

// Config describes a model. ReadConfig and Load fill it.
type Config struct {
	Architecture string
	Vocab        int     // number of tokens
	Hidden       int     // width of a row
	Layers       int     // number of layers, each with attention and experts
	Heads        int     // query heads
	KVHeads      int     // key and value heads; divides Heads
	Experts      int     // experts of a layer
	TopK         int     // experts that a row is sent to
	FFN          int     // inner width of an expert
	Context      int     // maximum length of a sequence
	RopeBase     float64 // base of the rotary angles
	Eps          float64 // epsilon of the RMS norms

	embeddingScale, attentionScale, residualScale, logitsDivisor float32

	gated       bool // experts use SwiGLU; otherwise squared ReLU
	qkNorm      bool // each head's queries and keys are normed
	tiedHead    bool // the output head is the embedding matrix
	ropeFloat32 bool // rotary angles are rounded to float32, as in transformers

	weights, kv kernel.Format
}

// HeadDim returns the width of one attention head.
func (c Config) HeadDim() int { return c.Hidden / c.Heads }

// qkvWidth returns the width of a row's queries, keys and values together.
func (c Config) qkvWidth() int { return c.Hidden + 2*c.KVHeads*c.HeadDim() }

// upWidth returns the number of outputs of an expert's first matrix.
func (c Config) upWidth() int {
	if c.gated {
		return 2 * c.FFN
	}
	return c.FFN
}

// KVBytesPerToken returns the cache memory of one position. A cache grows by PageTokens positions at a time.
func (c Config) KVBytesPerToken() int64 { return int64(c.cacheLayout().pageWords()) * 4 / PageTokens }

// ExpertBytes returns the size of the weights of one expert of one layer.
func (c Config) ExpertBytes() int64 {
	size := int64(4)
	if c.weights == kernel.BF16 {
		size = 2
	}
	return int64(c.upWidth()+c.FFN) * int64(c.Hidden) * size
}

// packedExpertBytes returns ExpertBytes plus the padding that fills the last panel of each matrix.
func (c Config) packedExpertBytes() int64 {
	return kernel.MatrixBytes(c.weights, c.upWidth(), c.Hidden) + kernel.MatrixBytes(c.weights, c.Hidden, c.FFN)
}

// DenseBytes returns the memory of the matrices that every rank holds: embeddings, attention, routers and head.
func (c Config) DenseBytes() int64 {
	bytes := func(out int) int64 { return kernel.MatrixBytes(c.weights, out, c.Hidden) }
	total := bytes(c.Vocab) + int64(c.Layers)*(bytes(c.qkvWidth())+bytes(c.Hidden)+bytes(c.Experts))
	if !c.tiedHead {
		total += bytes(c.Vocab)
	}
	return total
}

// ErrNoMemory is wrapped by the errors of CheckMemory, Load and LoadExperts when memory is short.
var ErrNoMemory = errors.New("not enough memory")

// CheckMemory returns an error if the host, or a cgroup of this process, has fewer than need bytes available. what names their use in the
// error, such as "4 workers". Load checks only its own weights, so a program that starts several workers should check their total first.
func CheckMemory(what string, need int64) error {
	free, limit, err := host.FreeMemory()
	if err != nil || need <= int64(free) {
		// The check is needed because Linux grants an allocation without the memory for it, and kills a process later. On other systems
		// FreeMemory fails, and the check is skipped.
		return nil
	}
	return fmt.Errorf("%w for %s: need %s, %s has %s available; free some memory, raise the limit or run fewer workers on this host",
		ErrNoMemory, what, bytesize.Text(need), limit, bytesize.Text(free))
}

// dimension is a size from a model's config, with its limits.
type dimension struct {
	name                  string
	value, multiple, most int
}

func checkDimensions(dims []dimension) error {
	for _, d := range dims {
		if d.value < d.multiple || d.value > d.most || d.value%d.multiple != 0 {
			return fmt.Errorf("%s is %d, want a multiple of %d up to %d", d.name, d.value, d.multiple, d.most)
		}
	}
	return nil
}
