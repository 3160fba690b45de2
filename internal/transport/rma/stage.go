package rma

import (
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/transport/region"
)

// localStage is a pinned host buffer that stages a slice whose local memory is on a GPU. One lane's copy overlaps with other lanes' sends.
type localStage struct {
	buffer []byte
	copier gpucopy.Copier
}

// add adds the local memory of a slice to list, or a pinned buffer in its place.
func (x *localStage) add(s *slice, list *buffers) (err error) {
	if s.gpu == nil {
		s.addLocal(list)
		return nil
	}
	if x.buffer == nil {
		if x.buffer, err = gpucopy.Buffer(s.gpu); err != nil {
			return err
		}
	}
	rest := x.buffer
	s.each(func(_, _ int, local []byte) {
		list.add(rest[:len(local)])
		rest = rest[len(local):]
	})
	return nil
}

// move fills the buffer for a write, or empties it after a read.
func (x *localStage) move(s *slice) error {
	if s.gpu == nil || x.buffer == nil {
		return nil
	}
	return s.copyPacked(&x.copier, x.buffer)
}

// copyPacked gathers the local memory of a write into packed, or scatters packed into the local memory of a read.
func (s *slice) copyPacked(c *gpucopy.Copier, packed []byte) error {
	s.each(func(_, _ int, local []byte) {
		if s.op == device.Write {
			c.Copy(s.gpu, packed, local)
		} else {
			c.Copy(s.gpu, local, packed[:len(local)])
		}
		packed = packed[len(local):]
	})
	return c.Wait()
}

// regionParts are the ranges of regions that a request names. They are valid while their keys are.
type regionParts struct {
	parts  []regionPart
	copier gpucopy.Copier
}

// regionPart is one range of a region, with its GPU or nil.
type regionPart struct {
	bytes []byte
	gpu   *gpu.Device
}

func (x *regionParts) reset() {
	clear(x.parts)
	x.parts = x.parts[:0]
}

// copyPacked gathers the parts into packed for a read, or scatters packed into them for a write.
func (x *regionParts) copyPacked(op device.Op, packed []byte) error {
	for _, p := range x.parts {
		if op == device.Read {
			x.copier.Copy(p.gpu, packed, p.bytes)
		} else {
			x.copier.Copy(p.gpu, p.bytes, packed[:len(p.bytes)])
		}
		packed = packed[len(p.bytes):]
	}
	return x.copier.Wait()
}

// regionStage is a pinned host buffer that stages the regions of a request if any of them is on a GPU.
type regionStage struct {
	regionParts
	buffer []byte // nil if the request does not need it
}

// replace redirects list, which has the memory of each entry, to a pinned buffer if any entry is on a GPU. The caller holds the table's
// lock.
func (x *regionStage) replace(list *buffers, entries []entry, table *region.Table) (err error) {
	var first *gpu.Device
	for i := 0; i < len(entries) && first == nil; i++ {
		first = table.GPU(entries[i].key)
	}
	if first == nil {
		return nil
	}
	if x.buffer, err = gpucopy.Buffer(first); err != nil {
		list.reset()
		return err
	}
	rest := x.buffer
	for i, b := range list.all {
		x.parts = append(x.parts, regionPart{b, table.GPU(entries[i].key)})
		list.all[i], rest = rest[:len(b)], rest[len(b):]
	}
	return nil
}

func (x *regionStage) move(op device.Op) error { return x.copyPacked(op, x.buffer) }

func (x *regionStage) release() {
	x.reset()
	gpucopy.Release(&x.buffer)
}
