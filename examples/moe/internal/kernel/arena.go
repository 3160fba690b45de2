package kernel

import "fmt"

// hugePage is the size of a transparent huge page.
const hugePage = 2 << 20

// Arena is the memory of matrices that are loaded together. A large arena lies outside the Go heap, where it can have
// huge pages and does not raise the garbage collector's heap target. It is unmapped when none of its matrices is
// reachable any more.
type Arena struct {
	free   []float32 // the memory not handed out yet; nil if the matrices are on the Go heap
	parent *Arena    // keeps free mapped
}

// NewArena returns an arena for matrices of the given total size in bytes (see MatrixBytes).
func NewArena(bytes int64) (*Arena, error) {
	a := &Arena{}
	if bytes >= 4*hugePage {
		if err := a.mapMemory(int(bytes)); err != nil {
			return nil, fmt.Errorf("allocating %d MiB for weights: %w", bytes>>20, err)
		}
	}
	return a, nil
}

// NewMatrix returns a matrix of zeros. It panics if the arena is too small.
func (a *Arena) NewMatrix(f Format, out, in int) Matrix {
	return Matrix{Out: out, In: in, format: f, w: asFloats(a.Take(MatrixBytes(f, out, in))), arena: a}
}

// Take returns zeroed memory, which is valid while the arena is reachable. It panics if the arena is too small.
func (a *Arena) Take(bytes int64) []byte {
	n := bytes / 4
	if a.free == nil {
		return asBytes(make([]float32, n))
	}
	w := a.free[:n:n]
	a.free = a.free[n:]
	return asBytes(w)
}

// ArenaOver returns an arena that places its matrices in b without clearing it, so they keep the contents of b. b must come from parent's
// Take. If parent is nil, the caller must keep the arena that owns b reachable.
func ArenaOver(b []byte, parent *Arena) *Arena { return &Arena{free: asFloats(b), parent: parent} }
