package llm

import (
	"crypto/sha256"
	"fmt"
	"os"

	"github.com/serry-project/serry/examples/moe/internal/safetensors"
)

// tensor names a tensor of a checkpoint and its shape. The zero tensor is a weight that the model does not have.
type tensor struct {
	name  string
	shape []int
	index int // for a stack of matrices [n][rows][columns]: the index of the one that is meant
}

func named(name string, shape ...int) tensor { return tensor{name: name, shape: shape} }

func (t tensor) rows() int    { return t.shape[len(t.shape)-2] }
func (t tensor) columns() int { return t.shape[len(t.shape)-1] }

// layout says where a checkpoint keeps each weight.
type layout struct {
	embed, norm, head tensor
	layers            []layerLayout
	unused            string // a tensor that may be present and is not read
}

// layerLayout says where a checkpoint keeps the weights of one layer.
type layerLayout struct {
	attnNorm, ffnNorm, qNorm, kNorm tensor
	q, k, v, o, router              tensor
	up, down                        []tensor // indexed by expert
}

func (l *layout) tensors() []tensor {
	all := []tensor{l.embed, l.norm, l.head}
	for _, y := range l.layers {
		all = append(all, y.attnNorm, y.ffnNorm, y.qNorm, y.kNorm, y.q, y.k, y.v, y.o, y.router)
		all = append(append(all, y.up...), y.down...)
	}
	return all
}

// source is an open checkpoint of a supported architecture.
type source struct {
	config Config
	layout layout
	files  *safetensors.Checkpoint
	digest func() ([sha256.Size]byte, error)
	close  func()
}

// openSource opens a Hugging Face folder or the byte model's file.
func openSource(path string) (*source, error) {
	if st, err := os.Stat(path); err == nil && st.IsDir() && path != Embedded {
		return openGranite(path)
	}
	return openByteModel(path)
}

// checkTensors checks that the checkpoint has exactly the tensors of the layout, and reports whether all matrices are
// bf16.
func (s *source) checkTensors() (bf16 bool, err error) {
	tensors, known := s.layout.tensors(), map[string]bool{s.layout.unused: true}
	for _, t := range tensors {
		known[t.name] = true
	}
	for _, name := range s.files.Names() {
		if !known[name] {
			return false, fmt.Errorf("%s: tensor %q is no part of a model of %d layers with %d experts: not these weights",
				s.files.Path(), name, s.config.Layers, s.config.Experts)
		}
	}
	bf16 = true
	for _, t := range tensors {
		if t.name == "" {
			continue
		}
		_, info, err := s.files.Find(t.name, t.shape...)
		if err != nil {
			return false, err
		}
		bf16 = bf16 && (len(t.shape) == 1 || info.DType == "BF16")
	}
	return bf16, nil
}
