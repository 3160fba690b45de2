package llm

import (
	"fmt"

	"github.com/serry-project/serry/examples/moe/internal/kernel"
	"github.com/serry-project/serry/examples/moe/internal/safetensors"
)

// reader reads weights from a checkpoint, a panel at a time. After an error, which it keeps, it reads nothing more.
type reader struct {
	files  *safetensors.Checkpoint
	format kernel.Format
	arena  *kernel.Arena
	raw    []byte
	wide   []float32
	err    error
}

// reserve starts a new arena for the matrices that follow.
func (r *reader) reserve(bytes int64) {
	if r.err == nil {
		r.arena, r.err = kernel.NewArena(bytes)
	}
}

func (r *reader) vector(t tensor) (v []float32) {
	if r.err != nil || t.name == "" {
		return nil
	}
	var file *safetensors.Tensors
	file, _, r.err = r.files.Find(t.name, t.shape...)
	if r.err == nil {
		v, r.err = file.Float32(t.name, t.shape...)
	}
	return v
}

// matrix returns the matrix whose rows are those of the parts, one after the other.
func (r *reader) matrix(parts ...tensor) kernel.Matrix {
	if r.err != nil {
		return kernel.Matrix{}
	}
	out, in := 0, parts[0].columns()
	for _, t := range parts {
		out += t.rows()
	}
	m := r.arena.NewMatrix(r.format, out, in)
	raw, wide := grow(&r.raw, kernel.Panel*in*4), grow(&r.wide, kernel.Panel*in)
	row := 0 // the next row of the matrix to fill
	for _, t := range parts {
		for at := 0; at < t.rows(); {
			n := min(t.rows()-at, kernel.Panel-row%kernel.Panel)
			r.err = r.readRows(t, at, n, row%kernel.Panel)
			if r.err != nil {
				return m
			}
			at, row = at+n, row+n
			if row%kernel.Panel != 0 && row != out {
				continue
			}
			panel, used := (row-1)/kernel.Panel, ((row-1)%kernel.Panel+1)*in
			var finite bool
			if r.format == kernel.BF16 {
				clear(raw[2*used : 2*kernel.Panel*in])
				finite = m.PackBF16(panel, raw)
			} else {
				clear(wide[used:])
				finite = m.PackFloat32(panel, wide)
			}
			if !finite {
				r.err = r.nonFinite(parts)
				return m
			}
		}
	}
	return m
}

// readRows reads n rows of t, starting at row first, into the panel buffer at row to. The buffer is r.raw for BF16 matrices, and r.wide
// otherwise.
func (r *reader) readRows(t tensor, first, n, to int) error {
	file, info, err := r.files.Find(t.name, t.shape...)
	if err != nil {
		return err
	}
	in := t.columns()
	rowBytes := in * safetensors.ValueBytes(info.DType)
	raw := r.raw[to*rowBytes : (to+n)*rowBytes]
	if err := safetensors.ReadAt(file, info, raw, int64(t.index*t.rows()+first)*int64(rowBytes)); err != nil {
		return err
	}
	if r.format != kernel.BF16 {
		safetensors.Widen(r.wide[to*in:(to+n)*in], raw, info.DType)
	}
	return nil
}

// nonFinite returns the error that names the first NaN or infinity in the parts.
func (r *reader) nonFinite(parts []tensor) error {
	for _, t := range parts {
		r.vector(t)
		if r.err != nil {
			return r.err
		}
	}
	return fmt.Errorf("%s: tensor %q changed while it was read", r.files.Path(), parts[0].name)
}

// grow returns *s with length n. The values are lost if it has to grow.
func grow[T any](s *[]T, n int) []T {
	if cap(*s) < n {
		*s = make([]T, n+n/2)
	}
	*s = (*s)[:n]
	return *s
}
