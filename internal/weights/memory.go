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

// memory is the storage for the slices of a layout. It is either the node's own host memory, which is registered for peers to read, or the
// program's tensors, which are not registered.
type memory struct {
	engine   *transfer.Engine
	layoutID uint64
	regions  []region      // indexed by slice
	key      *transfer.Key // the key under which own is registered
	own      []byte        // the host memory of all regions, or nil if they are the program's tensors
}

// region is the memory of one slice.
type region struct {
	data   []byte
	offset uint64 // the offset of data in memory.own
}

// allocate returns registered host memory for a layout. Tied slices share their memory.
func allocate(e *transfer.Engine, l *rollout.Layout) (*memory, error) {
	total := 0
	for i := range l.Slices {
		if l.Source(i) == i {
			total += l.Slices[i].Bytes()
		}
	}
	m := &memory{engine: e, layoutID: l.ID, regions: make([]region, len(l.Slices))}
	free, limit, err := host.FreeMemory()
	// Refuse now, or the kernel would kill the process in the middle of the update.
	if err == nil && free < uint64(total) {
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

// free unregisters and frees the node's own memory. m may be nil.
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

// move copies src to dst. One of them may be the program's memory, which can be on a GPU, or can have been unmapped (errFreed).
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
