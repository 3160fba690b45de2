package weights

import (
	"fmt"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/transfer"
)

// memory has room for the slices of a layout, and is registered for peers to read.
type memory struct {
	engine  *transfer.Engine
	regions []region // by slice
	keys    []transfer.Key
	own     []byte // the host memory of all regions, or nil if they are the program's tensors
}

type region struct {
	data   []byte
	key    transfer.Key
	offset uint64 // of data in the key's memory
}

// allocate returns host memory for a layout.
func allocate(e *transfer.Engine, l *rollout.Layout) (*memory, error) {
	total := 0
	for i := range l.Slices {
		total += l.Slices[i].Bytes()
	}
	m := &memory{engine: e}
	free, limit, err := host.FreeMemory()
	if err == nil && free < uint64(total) { // or else the kernel would kill the process in the middle of the update
		err = fmt.Errorf("%w: %s leaves %d MiB", host.ErrNoMemory, limit, free>>20)
	} else if m.own, err = transfer.Alloc(max(total, 1)); err == nil {
		err = m.register(m.own)
	}
	if err != nil {
		m.free()
		return nil, fmt.Errorf("there is no room in host memory for a staging copy of %d MiB: %w", total>>20, err)
	}
	at := 0
	for i := range l.Slices {
		n := l.Slices[i].Bytes()
		m.regions, at = append(m.regions, region{m.own[at : at+n : at+n], m.keys[0], uint64(at)}), at+n
	}
	return m, nil
}

// adopt registers the program's tensors. Two slices may have the same memory, as tied weights do.
func adopt(e *transfer.Engine, l *rollout.Layout, data [][]byte) (*memory, error) {
	m, known := &memory{engine: e, regions: make([]region, len(data))}, map[[2]uint64]region{}
	for i, b := range data {
		span := [2]uint64{gpu.Address(b), uint64(len(b))}
		err := checkSize(&l.Slices[i], b)
		if _, ok := known[span]; !ok && err == nil && len(b) > 0 {
			if err = m.register(b); err == nil {
				known[span] = region{b, m.keys[len(m.keys)-1], 0}
			}
		}
		if m.regions[i] = known[span]; err != nil {
			m.free()
			return nil, fmt.Errorf("tensor %q: %w", l.Slices[i].Name, err)
		}
	}
	return m, nil
}

func checkSize(s *rollout.Slice, b []byte) error {
	if len(b) != s.Bytes() {
		return invalid("%s has %d bytes, but its memory has %d", s.Describe(s.Box), s.Bytes(), len(b))
	}
	return nil
}

func (m *memory) register(b []byte) error {
	key, err := m.engine.Register(b, transfer.RegionOptions{ReadOnly: true})
	if err == nil {
		m.keys = append(m.keys, key)
	}
	return err
}

// free may be called on nil.
func (m *memory) free() {
	if m == nil {
		return
	}
	for _, key := range m.keys {
		_ = m.engine.Unregister(key) // it fails only if the engine is closed, which has unregistered everything
	}
	if m.own != nil {
		_ = transfer.Free(m.own)
	}
	*m = memory{}
}

func (m *memory) piece(p *rollout.Piece) []byte { return m.regions[p.Slice].data[p.Offset:][:p.Bytes] }

// move copies src to dst, of which one may be on a GPU.
func move(dst, src []byte) error {
	if len(src) == 0 {
		return nil
	}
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
