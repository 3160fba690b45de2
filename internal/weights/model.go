package weights

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/internal/weights/verified"
)

// sampleBytes is how much of each slice is read to check cheaply that the tensors are unchanged.
const sampleBytes = 64 << 10

// model is the program's tensors. The program may clear or free them without notice, so every access is guarded and checked.
type model struct {
	memory  // has no regions while the tensors have no memory
	layout  *rollout.Layout
	first   []int    // for each slice, the first slice with the same memory, as with tied weights
	samples []sample // for each slice, a sample of the version that was loaded last
}

// sample is a range of a slice, with its checksum. If possible the range is not all zero, so that clearing the tensor changes it.
type sample struct {
	offset, bytes int
	checksum      uint32
}

// newModel returns the model of a layout. data is nil if the tensors have no memory.
func newModel(l *rollout.Layout, data [][]byte) (*model, error) {
	if data != nil && len(data) != len(l.Slices) {
		return nil, invalid("there are %d slices, but the worker has %d", len(data), len(l.Slices))
	}
	m := &model{layout: l, samples: make([]sample, len(data))}
	var order []int
	for i, b := range data {
		if err := checkSize(&l.Slices[i], b); err != nil {
			return nil, err
		}
		m.regions, m.first = append(m.regions, region{data: b}), append(m.first, i)
		if len(b) > 0 {
			order = append(order, i)
		}
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(gpu.Address(data[a]), gpu.Address(data[b])) })
	for k := 1; k < len(order); k++ {
		i, j := order[k-1], order[k]
		switch gap := gpu.Address(data[j]) - gpu.Address(data[i]); {
		case gap == 0 && len(data[i]) == len(data[j]):
			m.first[j] = m.first[i]
		case gap < uint64(len(data[i])):
			return nil, invalid("the memory of the tensors %q and %q overlaps", l.Slices[i].Name, l.Slices[j].Name)
		}
	}
	return m, nil
}

// checkTies returns ErrMismatch if a version has different values for two slices that share their memory in the model.
func (m *model) checkTies(version *memory) error {
	for i, first := range m.first {
		if !bytes.Equal(version.regions[i].data, version.regions[first].data) {
			return fmt.Errorf("%w: %q and %q are tied here, but are published with different values", ErrMismatch,
				m.layout.Slices[first].Name, m.layout.Slices[i].Name)
		}
	}
	return nil
}

// fits returns an error if the tensors cannot take a version.
func (m *model) fits(version *memory) error {
	if m.regions == nil {
		return invalid("the tensors have no memory")
	}
	return m.checkTies(version)
}

// load copies a version into the tensors.
func (m *model) load(version *memory) error {
	for i, to := range m.regions {
		if m.first[i] != i {
			continue
		}
		data := version.regions[i].data
		if err := move(to.data, data); err != nil {
			return fmt.Errorf("tensor %q cannot be written, so the tensors hold parts of two versions: %w", m.layout.Slices[i].Name, err)
		}
		m.samples[i] = sampleOf(data)
	}
	return nil
}

func sampleOf(data []byte) sample {
	for offset := 0; ; offset += sampleBytes {
		b := data[offset:min(offset+sampleBytes, len(data))]
		if offset+len(b) == len(data) || bytes.Count(b, []byte{0}) < len(b) {
			return sample{offset, len(b), verified.Sum(0, b)}
		}
	}
}

// holds reports whether the tensors still have the version that was loaded. Unless whole is set, it reads only their samples.
func (m *model) holds(h *holding, whole bool) bool {
	buffer := scratch.Get().(*[verified.ChunkBytes]byte)
	defer scratch.Put(buffer)
	has := func(slice, offset, n int, checksum uint32) bool {
		err := move(buffer[:n], m.regions[slice].data[offset:][:n])
		return err == nil && verified.Sum(0, buffer[:n]) == checksum
	}
	for i, s := range m.samples {
		if !has(i, s.offset, s.bytes, s.checksum) {
			return false
		}
		if !whole || s.bytes == 0 {
			continue
		}
		for _, k := range h.pieces.Overlapping(h.pieces.Source(i), m.layout.Slices[i].Box) {
			if p := &h.pieces.All[k]; !has(i, p.Offset, p.Bytes, h.checksums[k]) {
				return false
			}
		}
	}
	return true
}
