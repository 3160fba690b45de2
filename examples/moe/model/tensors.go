package model

import (
	"io"

	"github.com/serry-project/serry/examples/moe/internal/safetensors"
)

// MaxHeader is the longest safetensors header, in bytes, that a reader of this
// package accepts.
const MaxHeader = safetensors.MaxHeader

// TensorInfo describes one tensor of a safetensors file.
type TensorInfo = safetensors.TensorInfo

// Tensors is an open safetensors file whose header has been checked. Values are
// read on demand. It is safe for concurrent use when its io.ReaderAt is.
type Tensors = safetensors.Tensors

// NewTensors reads and checks the header of the safetensors file in r, which is size bytes long. name is the file's name in errors.
func NewTensors(name string, r io.ReaderAt, size int64) (*Tensors, error) {
	return safetensors.NewTensors(name, r, size)
}

// OpenTensors opens the safetensors file at path and checks its header. Close
// the returned closer when no more tensors are needed.
func OpenTensors(path string) (*Tensors, io.Closer, error) { return safetensors.OpenTensors(path) }
