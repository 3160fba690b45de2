package gpu

import (
	"fmt"
	"os"
)

// DMABUF exports the host pages that b touches as a DMA-BUF, and returns b's offset in it. The caller closes fd.
func (d *Device) DMABUF(b []byte) (fd, offset int, err error) {
	if !d.CanDMABUF() {
		return -1, 0, fmt.Errorf("%v does not support DMA-BUF, which needs NVIDIA's open kernel modules", d)
	}
	mask := uint64(os.Getpagesize() - 1)
	start, end := Address(b)&^mask, (Address(b)+uint64(len(b))+mask)&^mask
	r, err := d.call(opDMABUF, nil, start, end-start)
	if err != nil {
		return -1, 0, err
	}
	keepFromChildren(int(r.v[0]))
	return int(r.v[0]), int(Address(b) - start), nil
}

// SyncMemops makes the synchronous copies of the program complete before they return, as GPUDirect RDMA requires. Memory from
// cuMemMap does not have this attribute, and is left as it is.
func (d *Device) SyncMemops(b []byte) error {
	r, err := d.call(opSyncMemops, nil, Address(b))
	if r.code == codeNotSupported {
		return nil
	}
	return err
}

// NeedsFlush reports whether a NIC's writes to b must be followed by FlushWrites. Many GPUs order such
// writes only for their own work, which is not enough for memory that other GPUs map.
func (d *Device) NeedsFlush(b []byte) bool {
	if m, _ := Owner(b); m != nil && m.Shareable() {
		return d.features&unorderedForPeers != 0
	}
	return d.features&unorderedWrites != 0
}

// CanReceive reports whether a NIC may write to b. It may not if that needs a flush which the driver lacks.
func (d *Device) CanReceive(b []byte) bool { return d.features&canFlush != 0 || !d.NeedsFlush(b) }

// FlushWrites waits until the completed writes of NICs are visible to the kernels and copies of all GPUs.
func (d *Device) FlushWrites() error {
	if d.features&unorderedForPeers == 0 || d.features&canFlush == 0 {
		return nil
	}
	return d.do(opFlush)
}
