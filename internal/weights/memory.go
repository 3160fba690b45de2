package weights

import (
	"errors"
	"fmt"
	"runtime/debug"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/transfer"
)

var errFreed = errors.New("its memory has been freed")

// memory has room for the slices of a layout. The node's own is registered for peers to read, and the program's is not.
type memory struct {
	engine   *transfer.Engine
	layoutID uint64
	regions  []region      // by slice
	key      *transfer.Key // of own
	own      []byte        // the host memory of all regions, or nil if they are the program's tensors
}

type region struct {
	data   []byte
	offset uint64 // of data in own
}

// allocate returns host memory for a layout. Tied slices share theirs.
func allocate(e *transfer.Engine, l *rollout.Layout) (*memory, error) {
	total := 0
	for i := range l.Slices {
		if l.Source(i) == i {
			total += l.Slices[i].Bytes()
		}
	}
	m := &memory{engine: e, layoutID: l.ID, regions: make([]region, len(l.Slices))}
	free, limit, err := host.FreeMemory()
	if err == nil && free < uint64(total) { // or else the kernel would kill the process in the middle of the update
		err = fmt.Errorf("%w: %s leaves %d MiB", host.ErrNoMemory, limit, free>>20)
	} else if m.own, err = transfer.Alloc(max(total, 1)); err == nil {
		err = m.register()
	}
	if err != nil {
		m.free()
		return nil, fmt.Errorf("there is no room in host memory for a staging copy of %d MiB: %w", total>>20, err)
	}
	at := 0
	for i := range l.Slices {
		if n := l.Slices[i].Bytes(); l.Source(i) == i {
			m.regions[i], at = region{m.own[at : at+n : at+n], uint64(at)}, at+n
		}
	}
	for i := range l.Slices {
		m.regions[i] = m.regions[l.Source(i)]
	}
	return m, nil
}

func checkSize(s *rollout.Slice, b []byte) error {
	if len(b) != s.Bytes() {
		return invalid("%s has %d bytes, but its memory has %d", s.Describe(s.Box), s.Bytes(), len(b))
	}
	return nil
}

func (m *memory) register() error {
	key, err := m.engine.Register(m.own, transfer.RegionOptions{ReadOnly: true})
	if err == nil {
		m.key = &key
	}
	return err
}

// free may be called on nil.
func (m *memory) free() {
	if m == nil {
		return
	}
	if m.key != nil {
		_ = m.engine.Unregister(*m.key) // it fails only if the engine is closed, which has unregistered everything
	}
	if m.own != nil {
		_ = transfer.Free(m.own)
	}
	*m = memory{}
}

func (m *memory) piece(p *rollout.Piece) []byte { return m.regions[p.Slice].data[p.Offset:][:p.Bytes] }

// move copies src to dst, of which one may be the program's, and so on a GPU, or unmapped.
func move(dst, src []byte) (err error) {
	if len(src) == 0 {
		return nil
	}
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		r := recover()
		if _, fault := r.(interface{ Addr() uintptr }); fault {
			err = errFreed
		} else if r != nil {
			panic(r)
		}
	}()
	d, err := gpu.Locate(dst)
	if d == nil && err == nil {
		d, err = gpu.Locate(src)
	}
	if err != nil {
		return err
	}
	var c gpucopy.Copier
	c.Copy(d, dst, src)
	return c.Wait()
}
