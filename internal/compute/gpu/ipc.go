package gpu

import (
	"time"

	"github.com/serry-project/serry/internal/base/bug"
)

// IPCHandle names an allocation for legacy CUDA IPC. A mapping made from it may fault once its exporter has died or freed it.
type IPCHandle [64]byte

// Allocation returns the whole cuMemAlloc allocation, or the single cuMemMap mapping, that contains b's first byte.
func (d *Device) Allocation(b []byte) ([]byte, error) {
	r, err := d.call(opMapping, nil, Address(b))
	if err != nil {
		return nil, err
	}
	return Bytes(r.v[0], int(r.v[1])), nil
}

// ExportIPC returns the handle of the cuMemAlloc allocation that contains b, and b's offset in it.
func (d *Device) ExportIPC(b []byte) (h IPCHandle, offset int, err error) {
	whole, err := d.Allocation(b)
	if err != nil {
		return h, 0, err
	}
	_, err = d.call(opIPCExport, h[:], Address(whole))
	return h, int(Address(b) - Address(whole)), err
}

// OpenIPC maps the whole allocation of another process.
func (d *Device) OpenIPC(h IPCHandle) (*Memory, error) {
	r, err := d.call(opIPCOpen, h[:])
	if err != nil {
		return nil, err
	}
	whole, err := d.Allocation(Bytes(r.v[0], 1))
	if err != nil {
		_ = d.do(opIPCClose, r.v[0])
		return nil, err
	}
	return d.adopt(whole, legacyIPC, 0), nil
}

const closeIPCTimeout = 2 * time.Second

// closeIPC unmaps memory from OpenIPC. The driver may first wait for all work on the GPU, and offers no other way to unmap. Since the
// program's own kernels may never end, closeIPC returns after closeIPCTimeout. The driver call then continues in the background, where it
// still blocks the context's other calls.
func (d *Device) closeIPC(b []byte) {
	done := make(chan struct{})
	go func() {
		defer bug.Caught()
		defer close(done)
		_ = d.do(opIPCClose, Address(b))
	}()
	select {
	case <-done:
	case <-time.After(closeIPCTimeout):
	}
}
