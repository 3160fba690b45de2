//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"unsafe"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/transfer"
)

// kvClient is a store client, with the objects that its callers refer to by handle or address: leases, uploads and registered buffers. Both
// serry_kv.h and mooncake.store use it.
type kvClient struct {
	*store.Client
	owned owned

	mu         sync.Mutex
	registered map[uint64]transfer.Key // keyed by address; guarded by mu; nil after close
}

// kvHold is the object behind the handle of a lease or an upload. Exactly one of the two is set.
type kvHold struct {
	client *kvClient
	lease  *store.Lease
	upload *store.Upload
}

// kvOptions holds the options of one call. Each operation uses the part that applies to it.
type kvOptions struct {
	put    store.PutOptions
	remove store.RemoveOptions
}

// kvBatch holds the arguments of one call. Batches are pooled, so that calls allocate nothing.
type kvBatch struct {
	items   []store.Item
	handles []uint64 // the handle of each item's lease or upload, or 0
	buffers [][]byte // the backing array of all items' Buffers
}

var (
	kvBatches = sync.Pool{New: func() any { return &kvBatch{buffers: [][]byte{}} }}
	errKVHold = refuse(C.SERRY_ERR_HANDLE, "no such lease or upload in this client: it has ended, or never existed")
)

func newKVBatch() *kvBatch { return kvBatches.Get().(*kvBatch) }

func (b *kvBatch) free() {
	clear(b.items)
	clear(b.buffers)
	b.items, b.handles, b.buffers = b.items[:0], b.handles[:0], b.buffers[:0]
	kvBatches.Put(b)
}

// add appends an item without buffers. The item's Buffers is empty but not nil, because a get with nil Buffers would allocate memory for
// the value.
func (b *kvBatch) add(key string, handle uint64) *store.Item {
	b.items, b.handles = append(b.items, store.Item{Key: key, Buffers: b.buffers[len(b.buffers):]}), append(b.handles, handle)
	return &b.items[len(b.items)-1]
}

// addBuffer appends a buffer to the last item.
func (b *kvBatch) addBuffer(address, size uint64) error {
	memory, err := memoryAt(address, size)
	item := &b.items[len(b.items)-1]
	b.buffers = append(b.buffers, memory)
	item.Buffers = b.buffers[len(b.buffers)-len(item.Buffers)-1:]
	return err
}

// memoryAt returns a slice over the program's memory. It refuses an address in the first page, because Go's runtime aborts on such a
// pointer.
func memoryAt(address, size uint64) ([]byte, error) {
	if size == 0 {
		return nil, nil
	}
	if address < 4096 || address >= maxBytes || size > maxBytes-address {
		return nil, fmt.Errorf("%w: %d bytes at %#x is not a range of memory", store.ErrInvalid, size, address)
	}
	word := uintptr(address)
	return unsafe.Slice(*(**byte)(unsafe.Pointer(&word)), size), nil
}

// textAt returns a string that aliases the program's memory, and must not be kept after the call from C has returned.
func textAt(data unsafe.Pointer, bytes uint64) string { return unsafe.String((*byte)(data), bytes) }

// attach resolves each item's handle to its lease or upload. For operations that create leases or uploads it copies the keys, which outlive
// the call.
func (x *kvClient) attach(op C.int, b *kvBatch) error {
	for i, handle := range b.handles {
		switch {
		case op == C.SERRY_KV_LEASE, op == C.SERRY_KV_BEGIN:
			b.items[i].Key, b.handles[i] = strings.Clone(b.items[i].Key), 0
		case handle != 0:
			hold, ok := get[*kvHold](handle)
			if wantsLease := op == C.SERRY_KV_GET || op == C.SERRY_KV_RELEASE; !ok || hold.client != x || wantsLease != (hold.lease != nil) {
				return errKVHold
			}
			b.items[i].Lease, b.items[i].Upload = hold.lease, hold.upload
		}
	}
	return nil
}

// run applies an operation to a batch, stores each item's outcome in the item, and returns the first error.
func (x *kvClient) run(ctx context.Context, op C.int, b *kvBatch, options *kvOptions) error {
	if err := x.attach(op, b); err != nil {
		return b.fail(err)
	}
	switch op {
	case C.SERRY_KV_PUT:
		return x.PutBatch(ctx, b.items, options.put)
	case C.SERRY_KV_GET:
		return x.GetBatch(ctx, b.items)
	case C.SERRY_KV_EXISTS:
		return x.ExistsBatch(ctx, b.items)
	case C.SERRY_KV_PROBE:
		return x.ProbeBatch(ctx, b.items)
	case C.SERRY_KV_PREFETCH:
		return x.PrefetchBatch(ctx, b.items)
	case C.SERRY_KV_REMOVE:
		return x.RemoveBatch(ctx, b.items, options.remove)
	case C.SERRY_KV_LEASE:
		return cmp.Or(x.Lease(ctx, b.items), x.addHolds(b))
	case C.SERRY_KV_RELEASE:
		x.endHolds(b)
		return nil
	case C.SERRY_KV_BEGIN:
		return cmp.Or(x.Begin(ctx, b.items, options.put), x.addHolds(b))
	case C.SERRY_KV_WRITE:
		return x.Write(ctx, b.items)
	case C.SERRY_KV_COMMIT:
		defer x.endHolds(b)
		return x.Commit(ctx, b.items)
	case C.SERRY_KV_ABORT:
		defer x.endHolds(b)
		return x.Abort(ctx, b.items)
	}
	return b.fail(fmt.Errorf("%w: %d is not a serry_kv_op", store.ErrInvalid, op))
}

func (b *kvBatch) fail(err error) error {
	for i := range b.items {
		b.items[i].Err = err
	}
	return err
}

// addHolds creates a handle for the new lease or upload of each successful item. If it cannot, it ends the lease or upload and fails the
// item.
func (x *kvClient) addHolds(b *kvBatch) (err error) {
	for i := range b.items {
		item := &b.items[i]
		if item.Err != nil {
			continue
		}
		handle, refused := x.owned.add(&kvHold{x, item.Lease, item.Upload})
		b.handles[i] = handle
		if refused == nil {
			continue
		}
		item.Lease.Release()
		if item.Upload != nil {
			_ = x.Abort(context.Background(), b.items[i:i+1])
		}
		item.Err = store.ErrClosed
		if errors.Is(refused, errEngineHandles) {
			item.Err = refuse(C.SERRY_ERR_SYSTEM, "too many handles: end leases and uploads")
		}
		err = cmp.Or(err, item.Err)
	}
	return err
}

func (x *kvClient) endHolds(b *kvBatch) {
	for i := range b.items {
		b.items[i].Lease.Release()
		x.owned.remove(b.handles[i])
		b.handles[i] = 0
	}
}

func (x *kvClient) register(address, size uint64) error {
	memory, err := memoryAt(address, size)
	if err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.registered == nil {
		return store.ErrClosed
	}
	key, err := x.Engine().Register(memory, transfer.RegionOptions{})
	if err != nil {
		return fmt.Errorf("%w: %w", store.ErrInvalid, err)
	}
	x.registered[address] = key
	return nil
}

func (x *kvClient) unregister(address uint64) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	key, ok := x.registered[address]
	if !ok {
		return fmt.Errorf("%w: no registered buffer begins at %#x", store.ErrInvalid, address)
	}
	delete(x.registered, address)
	return x.Engine().Unregister(key)
}

func (x *kvClient) open(ctx context.Context, cfg store.Config) (err error) {
	x.registered = map[uint64]transfer.Key{}
	x.Client, err = store.Open(ctx, cfg)
	return err
}

// close closes the client and unregisters its buffers. first reports whether this is the first call.
func (x *kvClient) close() (first bool, err error) {
	first, err = x.owned.close(), x.Close()
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, key := range x.registered {
		_ = x.Engine().Unregister(key) // needed because a shared engine outlives the client
	}
	x.registered = nil
	return first, err
}
