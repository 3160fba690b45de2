package gpu

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/knob"
)

// Device is a context on a GPU. There is one Device for each context, and it is never freed. The primary context is created by the
// first call that needs it, so describing a peer's GPU takes none of its memory.
type Device struct {
	Ordinal    int // the GPU's index in this process, which depends on CUDA_VISIBLE_DEVICES
	UUID       [16]byte
	Name       string
	PCI        string // the PCI address in the form that sysfs uses: 0000:07:00.0
	Processors int    // the number of streaming multiprocessors
	Capability int    // 90 for compute capability 9.0

	handle   uint64
	features uint64
	context  atomic.Uint64
	sticky   atomic.Pointer[error]

	mu      sync.Mutex
	modules map[*string]uint64

	sparePinned spares
	sparePlain  spares // memory released by Memory.Close, on a GPU that cannot share memory

	shared struct {
		sync.Mutex
		streams [purposes]Stream
	}
	idle struct { // the events of released Marks, kept for reuse
		sync.Mutex
		events []*Event
	}
}

func describe(ordinal int) (*Device, error) {
	r := invoke(opDescribe, 0, nil, uint64(ordinal))
	if r.code != 0 {
		return nil, r.err(nil)
	}
	d := &Device{Ordinal: ordinal, handle: r.v[0], Processors: int(r.v[1]), Capability: int(r.v[2]), features: r.v[3]}
	var name, pci [256]byte
	for o, into := range map[op][]byte{opName: name[:], opPCI: pci[:], opUUID: d.UUID[:]} {
		if r := invoke(o, 0, into, d.handle); r.code != 0 {
			return nil, r.err(nil)
		}
	}
	d.Name, d.PCI = cString(name[:]), strings.ToLower(cString(pci[:]))
	return d, nil
}

func cString(b []byte) string {
	b, _, _ = bytes.Cut(b, []byte{0})
	return string(b)
}

// Devices returns the visible GPUs by ordinal, or nil if no driver is loaded. The caller must not change the slice.
func Devices() []*Device {
	if !Loaded() {
		return nil
	}
	return driver.devices
}

// Open loads the driver and returns the primary context of a GPU, which the CUDA runtime and torch use too.
func Open(ordinal int) (*Device, error) {
	if err := Load(); err != nil {
		return nil, err
	}
	if ordinal < 0 || ordinal >= len(driver.devices) {
		return nil, fmt.Errorf("there is no GPU %d: this process sees %d; check CUDA_VISIBLE_DEVICES", ordinal, len(driver.devices))
	}
	d := driver.devices[ordinal]
	if _, err := d.enter(); err != nil {
		return nil, err
	}
	return d, nil
}

// ByUUID returns the primary context of a GPU, or nil if this process does not see the GPU.
func ByUUID(uuid [16]byte) *Device {
	for _, d := range Devices() {
		if d.UUID == uuid {
			return d
		}
	}
	return nil
}

func (d *Device) String() string { return fmt.Sprintf("GPU %d (%s)", d.Ordinal, d.PCI) }

// Context returns the CUcontext, or 0 if no call has needed it yet.
func (d *Device) Context() uintptr { return uintptr(d.context.Load()) }

// Err returns the context's sticky error, or nil if no call has seen one.
func (d *Device) Err() error {
	if err := d.sticky.Load(); err != nil {
		return *err
	}
	return nil
}

// CanAccess reports whether d can map the memory of peer.
func (d *Device) CanAccess(peer *Device) bool {
	if peer == nil || d.UUID == peer.UUID {
		return peer != nil
	}
	r := invoke(opCanAccess, 0, nil, d.handle, peer.handle)
	return r.code == 0 && r.v[0] != 0
}

// HasPeerAtomics reports whether the link to another GPU has native atomics, as NVLink does. Otherwise CUDA does
// not promise that even the loads and stores of a word are atomic between the two.
func (d *Device) HasPeerAtomics(peer *Device) bool {
	r := invoke(opPeerAtomics, 0, nil, d.handle, peer.handle)
	return r.code == 0 && r.v[0] != 0
}

// Synchronize waits for all work in the context, or until ctx ends. The driver's call then goes on in the
// background. It invalidates a graph that is being captured.
func (d *Device) Synchronize(ctx context.Context) error {
	done := make(chan error, 1)
	go func() {
		defer bug.Caught()
		done <- d.do(opSynchronize)
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return fmt.Errorf("waiting for all work on %v: %w", d, context.Cause(ctx))
	}
}

// CanShare reports whether Create returns memory that other processes can import.
func (d *Device) CanShare() bool { return d.features&canShare != 0 }

// CanRDMA reports whether the GPU supports GPUDirect RDMA.
func (d *Device) CanRDMA() bool { return d.features&canRDMA != 0 }

// CanDMABUF reports whether DMABUF is supported.
func (d *Device) CanDMABUF() bool { return d.features&canDMABUF != 0 }

var firstUse sync.Once

// enter returns the CUcontext. On first use it retains the GPU's primary context, for the life of the process.
func (d *Device) enter() (uint64, error) {
	if c := d.context.Load(); c != 0 {
		return c, nil
	}
	r := invoke(opPrimary, 0, nil, d.handle)
	if r.code != 0 {
		return 0, r.err(d)
	}
	d.use(r.v[0])
	return r.v[0], nil
}

func (d *Device) use(context uint64) {
	d.context.Store(context)
	firstUse.Do(func() {
		knob.Logger(nil).Warn("serry's GPU path has been tested on a simulated driver only and has not run on a GPU; see docs/reference/gpu.md",
			"gpu", d.String(), "cuda", Version())
	})
}

// call runs an op in the context. After a sticky error the driver is still called, so that handles are released if it allows that.
func (d *Device) call(o op, data []byte, args ...uint64) (result, error) {
	context, err := d.enter()
	if err != nil {
		return result{}, err
	}
	r := invoke(o, context, data, args...)
	if r.code == 0 || r.code == codeNotReady {
		return r, nil
	}
	return r, d.failed(r)
}

// failed returns the error of a failed call, and records it in d if it is sticky.
func (d *Device) failed(r result) error {
	err := r.err(d)
	if errors.Is(err, ErrSticky) {
		d.sticky.CompareAndSwap(nil, new(err))
	}
	return err
}

// do is like call, for an op that has no data and no results.
func (d *Device) do(o op, args ...uint64) error {
	_, err := d.call(o, nil, args...)
	return err
}

// Function is a kernel in one context.
type Function struct{ handle uint64 }

// Function returns the named kernel of a PTX module. The pointer ptx identifies the module, which is compiled once for each context. The
// first call for a kernel waits for all work on the GPU, and meanwhile blocks all other driver calls in the context.
func (d *Device) Function(ptx *string, name string) (Function, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	module, ok := d.modules[ptx]
	if !ok {
		r, err := d.call(opModule, []byte(*ptx+"\x00"))
		if err != nil {
			return Function{}, err
		}
		if d.modules == nil {
			d.modules = map[*string]uint64{}
		}
		module = r.v[0]
		d.modules[ptx] = module
	}
	r, err := d.call(opFunction, []byte(name+"\x00"), module)
	if err != nil {
		return Function{}, fmt.Errorf("kernel %s: %w", name, err)
	}
	return Function{r.v[0]}, nil
}
