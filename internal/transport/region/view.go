package region

import (
	"encoding/binary"
	"errors"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
)

// Range is a part of a region to read.
type Range struct {
	Key    device.Key
	Offset uint64
	Extent uint64 // this many bytes from Offset must be inside the region; at least as many as are read
}

// ErrOnGPU says that a View cannot read a region, because it is in GPU memory.
var ErrOnGPU = errors.New("the region is in GPU memory")

// View reads the regions of another process on this host with a single copy. It is not safe for concurrent use.
type View struct {
	process   *cma.Process
	directory uint64
	pages     map[uint64]uint64 // caches the addresses of the table's pages, by index

	// Scratch. Consecutive ranges with the same key share a slot.
	slots     [cma.MaxRanges][slotBytes]byte
	slotBufs  [][]byte
	slotAddrs []uint64
	slotOf    []int
	addrs     []uint64
	pointer   [8]byte
}

// NewView returns a View of a table in process p. directory is that table's Address.
func NewView(p *cma.Process, directory uint64) *View {
	return &View{process: p, directory: directory, pages: map[uint64]uint64{}}
}

// Read fills each dst[i] from ranges[i], for at most cma.MaxRanges ranges. It checks the keys before and after the copy, and clears dst if
// one was revoked meanwhile. The error is ErrOnGPU, an error of package cma, or an error of package device about ranges[index].
func (v *View) Read(dst [][]byte, ranges []Range) (index int, err error) {
	v.slotBufs, v.slotAddrs, v.slotOf = v.slotBufs[:0], v.slotAddrs[:0], v.slotOf[:0]
	for i, r := range ranges {
		if i == 0 || r.Key != ranges[i-1].Key {
			addr, err := v.locate(r.Key)
			if err != nil {
				return i, err
			}
			v.slotBufs, v.slotAddrs = append(v.slotBufs, v.slots[len(v.slotBufs)][:]), append(v.slotAddrs, addr)
		}
		v.slotOf = append(v.slotOf, len(v.slotBufs)-1)
	}
	if i, err := v.resolve(ranges); err != nil {
		return i, err
	}
	copyErr := v.process.Gather(dst, v.addrs)
	if i, err := v.resolve(ranges); err != nil {
		for _, b := range dst { // the memory may have had another owner during the copy
			clear(b)
		}
		return i, err
	}
	return 0, copyErr
}

// locate returns the address of a key's slot.
func (v *View) locate(k device.Key) (uint64, error) {
	if k.ID >= MaxRegions || k.Secret == 0 {
		return 0, device.ErrKey
	}
	index := k.ID / pageSlots
	addr, ok := v.pages[index]
	if !ok {
		if err := v.process.Read(v.pointer[:pointerBytes], v.directory+index*uint64(pointerBytes)); err != nil {
			return 0, gone(err)
		}
		addr = binary.LittleEndian.Uint64(v.pointer[:])
		if addr == 0 {
			return 0, device.ErrKey
		}
		v.pages[index] = addr
	}
	return addr + k.ID%pageSlots*slotBytes, nil
}

// resolve reads the slots, checks the ranges against them, and sets v.addrs.
func (v *View) resolve(ranges []Range) (int, error) {
	if err := v.process.Gather(v.slotBufs, v.slotAddrs); err != nil {
		return 0, gone(err)
	}
	v.addrs = v.addrs[:0]
	for i, r := range ranges {
		b, le := v.slotBufs[v.slotOf[i]], binary.LittleEndian
		if le.Uint64(b) != r.Key.Secret {
			return i, device.ErrKey
		}
		if err := Check(le.Uint64(b[16:]), device.Access(le.Uint64(b[24:])), r.Offset, r.Extent, device.RemoteRead); err != nil {
			return i, err
		}
		if le.Uint64(b[24:])&onGPU != 0 {
			return i, ErrOnGPU
		}
		v.addrs = append(v.addrs, le.Uint64(b[8:])+r.Offset)
	}
	return 0, nil
}

// gone converts a fault while reading the table into cma.ErrGone, because it means that the process has ended.
func gone(err error) error {
	if errors.Is(err, cma.ErrFault) {
		return cma.ErrGone
	}
	return err
}
