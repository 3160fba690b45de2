package gpu

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
)

// granule is the smallest unit in which GPUs map memory into a reserved address range.
const granule = 2 << 20

// pointer is what the driver knows about an address.
type pointer struct {
	kind        uint64
	context     uint64 // 0 for memory from cuMemMap or from a memory pool
	ordinal     int
	start, size uint64 // the extent of the allocation, or of the reserved address range
}

func (p pointer) onDevice() bool { return p.kind == kindDevice || p.kind == kindManaged }

func lookUp(address uint64) (pointer, error) {
	r := invoke(opPointer, 0, nil, address)
	if r.code == codeInvalidContext { // retry with a context: mistaking GPU memory for host memory would crash
		if context := anyContext(); context != 0 {
			r = invoke(opPointer, context, nil, address)
		}
	}
	if r.code == codeInvalidContext { // cuda.h allows this answer for memory that no context knows
		return pointer{kind: kindHost}, nil
	}
	if r.code != 0 {
		return pointer{}, r.err(nil)
	}
	return pointer{r.v[0], r.v[1], int(int32(r.v[2])), r.v[3], r.v[4]}, nil
}

// anyContext returns a primary context that is in use, or 0. It creates none.
func anyContext() uint64 {
	for _, d := range driver.devices {
		if d.context.Load() != 0 || invoke(opPrimaryActive, 0, nil, d.handle).v[0] != 0 {
			if context, err := d.enter(); err == nil {
				return context
			}
		}
	}
	return 0
}

// Locate returns the context of device memory, or nil for host memory (pinned or not), for an empty slice, and if no driver is
// loaded. It fails if b is not wholly mapped on one GPU, if the driver is too old, and if the context has a sticky error.
func Locate(b []byte) (*Device, error) {
	if !Loaded() || len(b) == 0 {
		return nil, nil
	}
	in, err := locate(b)
	return in.d, err
}

// extent is a range of addresses that is mapped on the GPU d. An extent with a nil d stands for host memory.
type extent struct {
	start, end uint64
	d          *Device
}

// Locator caches the results of Locate for the buffers of one call. It asks the driver once for each allocation, so no memory may be freed
// between two calls of Reset. The zero value is ready to use.
type Locator struct {
	known []extent // sorted by start
}

// Reset forgets all allocations.
func (l *Locator) Reset() { l.known = l.known[:0] }

// Locate is like the package's function Locate, but answers from the cache if it can.
func (l *Locator) Locate(b []byte) (*Device, error) {
	if !Loaded() || len(b) == 0 {
		return nil, nil
	}
	i, _ := slices.BinarySearchFunc(l.known, Address(b)+1, func(x extent, at uint64) int { return cmp.Compare(x.start, at) })
	if i > 0 && Address(b)+uint64(len(b)) <= l.known[i-1].end {
		return l.known[i-1].d, nil
	}
	in, err := locate(b)
	if in.end != 0 {
		in.start = max(in.start, l.startBefore(i))
		l.known = slices.Insert(l.known, i, in)
	}
	return in.d, err
}

// startBefore returns the least start that keeps known sorted when an extent is inserted at i.
func (l *Locator) startBefore(i int) uint64 {
	if i == 0 {
		return 0
	}
	return l.known[i-1].start
}

// StartsOnDevice reports whether b, which may be empty, is a slice of device memory.
func StartsOnDevice(b []byte) bool {
	if !Loaded() || Address(b) == 0 {
		return false
	}
	p, err := lookUp(Address(b))
	return err == nil && p.onDevice()
}

// locate returns a range of mapped GPU memory that contains b, or the pinned allocation in which b
// begins. For other host memory it returns the zero extent.
func locate(b []byte) (extent, error) {
	first, end := Address(b), Address(b)+uint64(len(b))
	if m, _ := mapped.find(b); m != nil {
		return extent{Address(m.Bytes), Address(m.Bytes) + uint64(len(m.Bytes)), m.Device}.usable()
	}
	p, err := lookUp(first)
	switch {
	case p.kind == kindPinned && first-p.start < p.size:
		return extent{start: p.start, end: p.start + p.size}, nil
	case err != nil || p.kind == kindHost || p.kind == kindPinned:
		return extent{}, err
	case driver.err != nil:
		return extent{}, driver.err
	case p.kind == kindUnmapped:
		return extent{}, fmt.Errorf("no GPU memory is mapped at %#x: was it freed?", first)
	}
	d, err := deviceOf(p)
	if err != nil {
		return extent{}, err
	}
	in := extent{p.start, p.start + p.size, d}
	if p.context == 0 {
		in = d.mappedUpTo(first, end)
	}
	if in.end < end {
		return extent{}, fmt.Errorf("the %d bytes at %#x exceed their allocation on %v by %d bytes", len(b), first, d, end-in.end)
	}
	return in.usable()
}

// IsPinned reports whether b is pinned host memory, which a stream may write after the call that queued the copy has returned.
func IsPinned(b []byte) bool {
	if !Loaded() || len(b) == 0 {
		return false
	}
	p, err := lookUp(Address(b))
	return err == nil && p.kind == kindPinned
}

func (x extent) usable() (extent, error) {
	if err := x.d.Err(); err != nil {
		return extent{}, err
	}
	return x, nil
}

// mappedUpTo returns the extent of the adjacent mappings on d that begin with the mapped address at. It stops at the first hole, or once it
// has reached end. torch's expandable segments map many allocations into one reserved range, and leave holes.
func (d *Device) mappedUpTo(at, end uint64) extent {
	in := extent{at, at, d}
	for {
		if r, err := d.call(opMapping, nil, in.end); err == nil && r.v[0]+r.v[1] > in.end {
			in.start, in.end = min(in.start, r.v[0]), r.v[0]+r.v[1]
		} else { // the query is documented only for cuMemAlloc memory, so advance by one granule
			in.start, in.end = min(in.start, in.end&^(granule-1)), in.end&^(granule-1)+granule
		}
		if in.end >= end {
			return in
		}
		if p, err := lookUp(in.end); err != nil || !p.onDevice() || p.ordinal != d.Ordinal {
			return in
		}
	}
}

// nonPrimaryDevices holds the Devices of non-primary contexts, which the program created itself.
var nonPrimaryDevices struct {
	sync.Mutex
	byHandle map[uint64]*Device
}

func deviceOf(p pointer) (*Device, error) {
	if p.ordinal < 0 || p.ordinal >= len(driver.devices) {
		return nil, fmt.Errorf("the memory at %#x is on a GPU that this process does not see; check CUDA_VISIBLE_DEVICES", p.start)
	}
	primary := driver.devices[p.ordinal]
	if p.context == 0 || primary.context.Load() == 0 && invoke(opPrimaryActive, 0, nil, primary.handle).v[0] != 0 {
		if _, err := primary.enter(); err != nil {
			return nil, err
		}
	}
	if p.context == 0 || p.context == primary.context.Load() {
		return primary, nil
	}
	nonPrimaryDevices.Lock()
	defer nonPrimaryDevices.Unlock()
	if d := nonPrimaryDevices.byHandle[p.context]; d != nil {
		return d, nil
	}
	d, err := describe(p.ordinal)
	if err != nil {
		return nil, err
	}
	d.use(p.context)
	if nonPrimaryDevices.byHandle == nil {
		nonPrimaryDevices.byHandle = map[uint64]*Device{}
	}
	nonPrimaryDevices.byHandle[p.context] = d
	return d, nil
}
