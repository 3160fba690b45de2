// Package model runs a small byte-level mixture-of-experts transformer on the
// CPU, in stages for expert-parallel serving.
//
// Every row of a batch (one token of one sequence) is computed independently.
// Its results depend only on its own inputs and the weights. They do not depend
// on the other rows, on the size of the batch, on how a prompt was cut into
// chunks or on which process ran an expert. The stages below therefore give
// exactly the bits of [Model.Step], which runs them in one process, wherever
// they run.
//
// A pass over n rows is:
//
//	b.Begin(rows)                      // checks the rows
//	m.Embed(rows, x)                   // x [n][Hidden]
//	for each layer {
//		m.Attend(b, layer, x)      // x += attention
//		m.Route(b, layer, x, xn, experts, weights)
//		// row r's k-th expert: y[r][k] = Expert(layer, experts[r][k], xn[r])
//		m.Combine(x, y, weights)   // x += sum over k of weights[k]*y[k]
//	}
//	m.Head(b, x, logits)
//	b.Commit()                         // the caches now hold the rows
//
// All arrays are row-major slices of float32 (experts int32) owned by the
// caller; no stage allocates per row. A token is a byte; every sequence begins
// with a zero byte.
package model

import (
	"crypto/sha256"

	"github.com/serry-project/serry/examples/moe/internal/llm"
)

// Config holds the dimensions of a model. It is read from the "config" entry of
// the weight file's metadata.
type Config struct {
	Vocab    int     `json:"vocab"`     // always 256: a token is a byte
	Hidden   int     `json:"hidden"`    // width of a row
	Layers   int     `json:"layers"`    // number of layers, each with attention and experts
	Heads    int     `json:"heads"`     // attention heads
	Experts  int     `json:"experts"`   // experts of a layer
	TopK     int     `json:"top_k"`     // experts a row is sent to
	FFN      int     `json:"ffn"`       // inner width of an expert
	Context  int     `json:"context"`   // maximum length of a sequence
	RopeBase float64 `json:"rope_base"` // base of the rotary angles
	Eps      float64 `json:"eps"`       // epsilon of the RMS norms
}

// HeadDim returns the width of one attention head.
func (c Config) HeadDim() int { return c.Hidden / c.Heads }

// Model is a loaded model. Its weights do not change after Load, except that LoadExperts and DropExperts add and remove experts. Its
// methods are safe for concurrent use if each goroutine has its own Batch.
type Model struct {
	Config
	// Digest is the SHA-256 of the weight file: members that serve one model
	// together must agree on it.
	Digest [sha256.Size]byte

	llm *llm.Model
}

// Load reads the model at path, a safetensors file written by examples/moe/train. It reads only the experts for which keep returns true; a
// nil keep reads all. Errors name the file and the tensor, and say what was expected and what was found.
func Load(path string, keep func(layer, expert int) bool) (*Model, error) {
	m, err := llm.LoadByteModel(path, keep)
	if err != nil {
		return nil, err
	}
	c := Config{
		Vocab: m.Vocab, Hidden: m.Hidden, Layers: m.Layers, Heads: m.Heads, Experts: m.Experts, TopK: m.TopK,
		FFN: m.FFN, Context: m.Context, RopeBase: m.RopeBase, Eps: m.Eps,
	}
	return &Model{Config: c, Digest: m.Digest, llm: m}, nil
}

// LLM returns the transformer that runs m, for the other packages of examples/moe.
func (m *Model) LLM() *llm.Model { return m.llm }

// LoadExperts reads the experts for which keep returns true and that are not resident yet, from the file that the model was loaded from. It
// fails if that file no longer matches Digest. Passes may run meanwhile.
func (m *Model) LoadExperts(keep func(layer, expert int) bool) error {
	return m.llm.LoadExperts(keep)
}

// DropExperts forgets those experts for which drop returns true.
func (m *Model) DropExperts(drop func(layer, expert int) bool) {
	m.llm.DropExperts(drop)
}

// HasExpert reports whether the expert is resident. It returns false for an index outside the model.
func (m *Model) HasExpert(layer, e int) bool {
	return m.llm.HasExpert(layer, e)
}

// ExpertBytes returns the memory of one expert's weights in bytes.
func (m *Model) ExpertBytes() int64 {
	return m.llm.ExpertBytes()
}

// ResidentExpertBytes returns the memory of all resident experts' weights in
// bytes.
func (m *Model) ResidentExpertBytes() int64 {
	return m.llm.ResidentExpertBytes()
}

// FlipBit flips the lowest exponent bit of one weight of a resident expert. It simulates a corrupt replica, for tests that must detect one.
func (m *Model) FlipBit(layer, e int) error { return m.llm.FlipBit(layer, e) }
