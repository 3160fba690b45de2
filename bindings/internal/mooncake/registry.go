package mooncake

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/region"
	"github.com/serry-project/serry/transfer"
)

// registry tracks the memory that a program has registered by address. serry peers access it through package transfer. Mooncake peers
// access it through the separate table served, so they cannot reach any other region of the engine. Readers load current without a lock.
type registry struct {
	native  *transfer.Engine
	served  *region.Table
	current atomic.Pointer[layout]

	mu      sync.Mutex // serializes changes, and guards the fields below
	serial  uint64
	private map[uint64]uint64 // the sizes of the ranges from RegisterPrivate, by address
}

func newRegistry(native *transfer.Engine) *registry {
	r := &registry{native: native, served: region.NewTable(), private: map[uint64]uint64{}}
	r.current.Store(&layout{})
	return r
}

func (r *registry) layout() layout { return *r.current.Load() }

// add registers all ranges or none.
func (r *registry) add(addrs, sizes []uint64) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	added := make(layout, len(addrs))
	for i, addr := range addrs {
		if _, err := memoryAt(addr, sizes[i]); err != nil {
			return err
		} else if sizes[i] == 0 {
			return fmt.Errorf("%w: the buffer at %#x is empty", ErrInvalid, addr)
		}
		r.serial++
		added[i] = buffer{addr: addr, size: sizes[i], serial: r.serial}
	}
	added.sort()
	all, err := r.layout().merge(added)
	if err != nil {
		return err
	}
	for i, addr := range addrs {
		b := all.at(addr)
		memory, _ := memoryAt(addr, b.size)
		if b.key, err = r.native.Register(memory, transfer.RegionOptions{Listed: true}); err == nil {
			access := device.RemoteRead
			if _, err := region.Find(memory, true); err == nil {
				access |= device.RemoteWrite
			}
			b.served, err = r.served.Register(device.Span{Bytes: memory}, access)
		}
		if err != nil {
			for _, addr := range addrs[:i+1] {
				r.revoke(all.at(addr))
			}
			return err
		}
	}
	r.current.Store(&all)
	return nil
}

func (r *registry) addPrivate(addr, size uint64) error {
	if _, err := memoryAt(addr, size); err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, known := r.private[addr]; known || r.layout().touches([]uint64{addr}, []uint64{size}) {
		return fmt.Errorf("%d bytes at %#x: %w", size, addr, ErrOverlap)
	}
	r.private[addr] = size
	return nil
}

// remove unregisters the buffers that begin at the addresses, and returns them. An unknown address is reported as an error, but does not
// keep the others from being removed.
func (r *registry) remove(addrs []uint64) (gone layout, unknown error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	all, removed := slices.Clone(r.layout()), map[uint64]bool{}
	for _, addr := range addrs {
		if b := all.at(addr); b != nil && b.addr == addr && !removed[addr] {
			r.revoke(b)
			removed[addr], gone = true, append(gone, *b)
		} else if size, known := r.private[addr]; known {
			delete(r.private, addr)
			gone = append(gone, buffer{addr: addr, size: size})
		} else if unknown == nil {
			unknown = fmt.Errorf("no buffer begins at %#x: %w", addr, ErrNotRegistered)
		}
	}
	all = slices.DeleteFunc(all, func(b buffer) bool { return removed[b.addr] })
	r.current.Store(&all)
	gone.sort()
	return gone, unknown
}

func (r *registry) revoke(b *buffer) {
	r.served.Revoke(b.served)
	_ = r.native.Unregister(b.key) // fails only if the key is gone already
}
