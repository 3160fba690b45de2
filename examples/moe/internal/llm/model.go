// Package llm runs a mixture-of-experts transformer on the CPU, in stages for expert-parallel serving. It loads the byte
// model that examples/moe/train writes, and GraniteMoeForCausalLM models from a Hugging Face folder.
//
// The results for a row (one token of one sequence) depend only on its own inputs and the weights. They do not depend
// on the other rows, on how a prompt is cut into chunks, on the number of threads, on the processor or on which process
// runs an expert. The stages therefore give exactly the bits of [Model.Step], wherever they run.
//
// A pass over n rows is:
//
//	b.Begin(rows)                      // checks the rows and grows their caches
//	m.Embed(rows, x)                   // x [n][Hidden]
//	for each layer {
//		m.Attend(b, layer, x)
//		m.Route(b, layer, x, xn, experts, weights)
//		// y[r] = sum over k, in order, of float32(weights[r][k] * Expert(layer, experts[r][k], xn[r]))
//		m.Residual(x, y)
//	}
//	m.Head(b, x, logits)
//	b.Commit()                         // the caches now hold the rows
//
// Arrays are row-major and owned by the caller. Activations and the KV cache are float32. Granite's bf16 weights stay
// bf16 in memory; all other weights are widened to float32. No weight is rounded. A pass allocates only when a batch or
// a cache grows.
package llm

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/examples/moe/internal/kernel"
)

// ErrNotResident is wrapped by the errors for an expert that this process does not hold.
var ErrNotResident = errors.New("expert not resident")

// Model is a loaded model. Its methods are safe for concurrent use, each goroutine with its own Batch.
type Model struct {
	Config
	// Digest identifies the weights: ranks that serve one model must agree on it. For the byte model it is the SHA-256 of the file. For a
	// folder it covers the config and samples of every tensor, so it tells models and revisions apart but does not detect every corruption.
	Digest [sha256.Size]byte

	path        string
	embed, head kernel.Matrix
	norm        []float32
	layers      []layer
	frequencies []float64 // of the rotary embedding, [HeadDim/2]
	resident    atomic.Int64
	pages       sync.Pool // holds the *page values of released caches, for reuse
}

// layer holds the weights of one transformer layer. An element of experts is nil while that expert is not resident, and is atomic so that
// experts can be loaded and dropped during a pass.
type layer struct {
	attnNorm, ffnNorm, qNorm, kNorm []float32
	qkv, o, router                  kernel.Matrix
	experts                         []atomic.Pointer[expert]
}

// expert holds the two matrices of a resident expert.
type expert struct {
	up, down kernel.Matrix
	packed   []byte        // the memory of both matrices
	arena    *kernel.Arena // keeps packed mapped; nil if an ExpertStore owns the memory
}

// ReadConfig returns the config of the model at path, a Hugging Face folder or the byte model's file. It reads no
// weights, but checks that every file is complete and every tensor has the right shape.
func ReadConfig(path string) (Config, error) {
	s, err := openSource(path)
	if err != nil {
		return Config{}, err
	}
	s.close()
	return s.config, nil
}

// Load reads the model at path, a Hugging Face folder or the byte model's file. It reads only the experts for which
// keep returns true; a nil keep reads all. The files are not used after it returns, except by LoadExperts.
func Load(path string, keep func(layer, expert int) bool) (*Model, error) {
	return load(path, openSource, keep)
}

// LoadByteModel is Load for the byte model only.
func LoadByteModel(path string, keep func(layer, expert int) bool) (*Model, error) {
	return load(path, openByteModel, keep)
}

func load(path string, open func(string) (*source, error), keep func(layer, expert int) bool) (*Model, error) {
	s, err := open(path)
	if err != nil {
		return nil, err
	}
	defer s.close()
	m := &Model{Config: s.config, path: path, layers: make([]layer, s.config.Layers)}
	for i := range m.layers {
		m.layers[i].experts = make([]atomic.Pointer[expert], m.Experts)
	}
	if m.Digest, err = s.digest(); err != nil {
		return nil, err
	}
	wanted, bytes := m.missingExperts(keep)
	if err := CheckMemory("the weights of "+path, m.DenseBytes()+bytes); err != nil {
		return nil, err
	}
	if err := m.readDense(s); err != nil {
		return nil, err
	}
	if err := m.readExperts(s, wanted); err != nil {
		return nil, err
	}
	m.frequencies = kernel.RopeFrequencies(m.RopeBase, m.HeadDim()/2)
	return m, nil
}

// LoadExperts reads the experts for which keep returns true and that are not resident yet. It refuses files that no
// longer match Digest. Passes may run meanwhile.
func (m *Model) LoadExperts(keep func(layer, expert int) bool) error {
	s, err := m.reopen()
	if err != nil {
		return err
	}
	defer s.close()
	wanted, bytes := m.missingExperts(keep)
	if err := CheckMemory("more experts of "+m.path, bytes); err != nil {
		return err
	}
	return m.readExperts(s, wanted)
}

// reopen opens the model's files again, if they still match Digest.
func (m *Model) reopen() (*source, error) {
	s, err := openSource(m.path)
	if err != nil {
		return nil, err
	}
	digest, err := s.digest()
	if err == nil && digest != m.Digest {
		err = fmt.Errorf("%s: the weights changed since they were loaded: SHA-256 %x, want %x; restore the file or load the model anew", m.path, digest, m.Digest)
	}
	if err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

// missingExperts returns each layer's experts that keep wants and that are not resident, and the memory they need.
func (m *Model) missingExperts(keep func(layer, expert int) bool) (wanted [][]int, bytes int64) {
	wanted = make([][]int, m.Layers)
	for l := range wanted {
		for e := range m.Experts {
			if (keep == nil || keep(l, e)) && !m.HasExpert(l, e) {
				wanted[l] = append(wanted[l], e)
				bytes += m.packedExpertBytes()
			}
		}
	}
	return wanted, bytes
}

func (m *Model) readDense(s *source) error {
	r := reader{files: s.files, format: m.weights}
	r.reserve(m.DenseBytes())
	m.embed, m.norm = r.matrix(s.layout.embed), r.vector(s.layout.norm)
	m.head = m.embed
	if !m.tiedHead {
		m.head = r.matrix(s.layout.head)
	}
	for i, t := range s.layout.layers {
		l := &m.layers[i]
		l.attnNorm, l.ffnNorm, l.qNorm, l.kNorm = r.vector(t.attnNorm), r.vector(t.ffnNorm), r.vector(t.qNorm), r.vector(t.kNorm)
		l.qkv, l.o, l.router = r.matrix(t.q, t.k, t.v), r.matrix(t.o), r.matrix(t.router)
	}
	return r.err
}

func (m *Model) readExperts(s *source, wanted [][]int) error {
	r := reader{files: s.files, format: m.weights}
	for l, t := range s.layout.layers {
		arena, err := kernel.NewArena(int64(len(wanted[l])) * m.packedExpertBytes())
		if err != nil {
			return err
		}
		for _, e := range wanted[l] {
			x := &expert{packed: arena.Take(m.packedExpertBytes()), arena: arena}
			r.arena = kernel.ArenaOver(x.packed, arena)
			x.up, x.down = r.matrix(t.up[e]), r.matrix(t.down[e])
			if r.err != nil {
				return r.err
			}
			if m.layers[l].experts[e].CompareAndSwap(nil, x) {
				m.resident.Add(m.ExpertBytes())
			}
		}
	}
	return r.err
}

// DropExperts forgets the experts for which drop returns true. Large experts of one layer that were loaded together
// share their memory, which is freed after the last of them is dropped.
func (m *Model) DropExperts(drop func(layer, expert int) bool) {
	for l := range m.layers {
		for e := range m.layers[l].experts {
			if drop(l, e) && m.layers[l].experts[e].Swap(nil) != nil {
				m.resident.Add(-m.ExpertBytes())
			}
		}
	}
}

// HasExpert reports whether the expert is resident. It returns false for an index outside the model.
func (m *Model) HasExpert(layer, e int) bool {
	return layer >= 0 && layer < m.Layers && e >= 0 && e < m.Experts && m.layers[layer].experts[e].Load() != nil
}

// ResidentExpertBytes returns the size of all resident experts' weights.
func (m *Model) ResidentExpertBytes() int64 { return m.resident.Load() }

// FlipBit flips the lowest exponent bit of one weight of a resident expert, for tests that must notice a wrong replica.
// No pass may run meanwhile.
func (m *Model) FlipBit(layer, e int) error {
	if !m.HasExpert(layer, e) {
		return fmt.Errorf("layer %d, expert %d: %w", layer, e, ErrNotResident)
	}
	m.layers[layer].experts[e].Load().up.FlipBit()
	return nil
}
