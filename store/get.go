package store

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
	"github.com/serry-project/serry/transfer"
)

// Get returns the value of a key, or ErrNotFound.
func (c *Client) Get(ctx context.Context, key string) ([]byte, error) {
	o := c.beginOne(ctx, key)
	defer o.free()
	if err := o.getAll(); err != nil {
		return nil, err
	}
	return o.items[0].Buffers[0], nil
}

// GetInto reads the value of a key into the buffers, one after the other, and returns the value's size. It returns the size with
// ErrShortBuffer too. After an error the contents of the buffers are undefined.
func (c *Client) GetInto(ctx context.Context, key string, buffers ...[]byte) (int64, error) {
	o := c.beginOne(ctx, key, buffers...)
	defer o.free()
	if len(buffers) == 0 {
		o.items[0].Buffers = [][]byte{}
	}
	err := o.getAll()
	return o.items[0].Size, err
}

// GetBatch is GetInto for many keys. An item whose Buffers is nil gets one new buffer with the value. An item with Offsets gets only those
// ranges, all from the same version of its object.
func (c *Client) GetBatch(ctx context.Context, items []Item) error {
	o := c.begin(ctx, items)
	defer o.free()
	return o.getAll()
}

// Exists reports whether a key has a value. If so, the object is protected from eviction until it is read, for up to
// master.Config.LeaseTime, unless a put finds nothing else to evict.
func (c *Client) Exists(ctx context.Context, key string) (bool, error) {
	o := c.beginOne(ctx, key)
	defer o.free()
	o.run((*operation).exists)
	return o.items[0].Err == nil, o.result("look up", ErrNotFound)
}

// Size returns the size of a key's value, or ErrNotFound. It protects the object from eviction as Exists does.
func (c *Client) Size(ctx context.Context, key string) (int64, error) {
	o := c.beginOne(ctx, key)
	defer o.free()
	o.run((*operation).exists)
	return o.items[0].Size, o.result("look up", nil)
}

// ExistsBatch sets the Size of each item that exists, and the Err of each missing item to ErrNotFound. The call itself does not return
// ErrNotFound.
func (c *Client) ExistsBatch(ctx context.Context, items []Item) error {
	o := c.begin(ctx, items)
	defer o.free()
	o.run((*operation).exists)
	return o.result("look up", ErrNotFound)
}

// ProbeBatch is like ExistsBatch, but does not count as a use of the objects, and does not protect them from eviction.
func (c *Client) ProbeBatch(ctx context.Context, items []Item) error {
	o := c.begin(ctx, items)
	defer o.free()
	o.run(func(o *operation, s *session.Session, batch []int) error {
		return o.sizes(s, batch, protocol.Exist, true)
	})
	return o.result("look up", ErrNotFound)
}

// PrefetchBatch is like ExistsBatch, and also starts to copy the objects that are only on a disk into memory, so that a later get finds
// them there. It does not wait for the copies. They evict only objects that have another copy.
func (c *Client) PrefetchBatch(ctx context.Context, items []Item) error {
	o := c.begin(ctx, items)
	defer o.free()
	o.run(func(o *operation, s *session.Session, batch []int) error {
		if s.Supports(protocol.MinorDrains) {
			return o.sizes(s, batch, protocol.Prefetch, false)
		}
		if !c.warnedOfPrefetch.Swap(true) {
			c.cfg.Log.Warn("lookups do not prefetch from disks, because the store's master is of an older release; upgrade it")
		}
		return o.exists(s, batch)
	})
	return o.result("look up", ErrNotFound)
}

func (o *operation) exists(s *session.Session, batch []int) error {
	return o.sizes(s, batch, protocol.Exist, false)
}

func (o *operation) sizes(s *session.Session, batch []int, method protocol.Method, probe bool) error {
	call, err := s.NewCall(o.ctx, o.deadline)
	if err != nil {
		return err
	}
	defer call.Close()
	call.Out.Bool(probe)
	o.sendKeys(call, batch)
	if err := call.Do(method); err != nil {
		return err
	}
	for _, i := range batch {
		o.items[i].Err, o.items[i].Size = protocol.Status(call.In.U8()).Err(), int64(call.In.U64())
	}
	return call.Complete()
}

func (o *operation) getAll() error {
	o.allocated = slices.Grow(o.allocated[:0], len(o.items))[:len(o.items)]
	for i := range o.items {
		o.allocated[i], o.items[i].Size = o.items[i].Buffers == nil && o.items[i].Offsets == nil, 0
	}
	o.run((*operation).get)
	var gets, bytes, misses uint64
	for i := range o.items {
		switch item := &o.items[i]; {
		case item.Err == nil && item.Offsets != nil:
			gets, bytes = gets+1, bytes+uint64(totalBytes(item.Buffers))
		case item.Err == nil:
			gets, bytes = gets+1, bytes+uint64(item.Size)
		case o.allocated[i]:
			item.Buffers = nil
		}
		if o.items[i].Err == ErrNotFound {
			misses++
		}
	}
	n := &o.client.counters
	n.gets.Add(gets)
	n.getBytes.Add(bytes)
	n.misses.Add(misses)
	return o.result("get", nil)
}

// lookup appends the layouts of a batch to o.objects. The master leases those objects until the given hold ends.
func (o *operation) lookup(s *session.Session, hold uint64, batch []int) error {
	call, err := s.NewCall(o.ctx, o.deadline)
	if err != nil {
		return err
	}
	defer call.Close()
	call.Out.U64(hold)
	o.sendKeys(call, batch)
	if err := call.Do(protocol.Lookup); err != nil {
		return err
	}
	return o.receiveLayouts(call, batch)
}

func (o *operation) get(s *session.Session, batch []int) error {
	o.objects, o.locations = o.objects[:0], o.locations[:0]
	if o.attempt == 0 && !slices.ContainsFunc(batch, func(i int) bool { return !o.items[i].Lease.heldIn(s, o.items[i].Key) }) {
		for _, i := range batch {
			o.objects = append(o.objects, object{item: i, layout: o.items[i].Lease.layout})
		}
	} else {
		hold := s.NewHold()
		defer s.Release(hold)
		if err := o.lookup(s, hold, batch); err != nil {
			return err
		}
	}
	o.objects = slices.DeleteFunc(o.objects, func(x object) bool {
		if err := o.items[x.item].Err; errors.Is(err, transfer.ErrTimeout) && allSilent(x.layout.Locations) {
			o.items[x.item].Err = fmt.Errorf("%w; %w", err, errSilent) // the last attempt was its one try
			return true
		}
		o.items[x.item].Err = o.prepareBuffers(&x)
		return o.items[x.item].Err != nil
	})
	o.read(s)
	// The bytes belong to the version that was looked up only if the leases still hold. Otherwise the master may have reused their space.
	current := s.Valid()
	for n := range o.objects {
		switch x := &o.objects[n]; {
		case x.err == nil && current && !o.items[x.item].Lease.endedEarly(o.attempt):
			o.items[x.item].Err = nil
		case x.err == nil, !current:
			o.retry(x.item, fmt.Errorf("%w: %w", ErrUnavailable, protocol.ErrExpired))
		case errors.Is(x.err, ErrCorrupt), errors.Is(x.err, ErrInvalid), errors.Is(x.err, errSilent):
			o.items[x.item].Err = x.err
		default:
			o.retry(x.item, x.err)
		}
	}
	return nil
}

func (o *operation) prepareBuffers(x *object) error {
	item := &o.items[x.item]
	if item.Lease != nil && item.Lease.layout.Version != x.layout.Version {
		return ErrChanged
	}
	item.Size = int64(x.layout.Size)
	switch {
	case item.Offsets != nil:
		return checkRanges(item, item.Size)
	case o.allocated[x.item]:
		if totalBytes(item.Buffers) != item.Size {
			item.Buffers = [][]byte{make([]byte, item.Size)}
		}
	case totalBytes(item.Buffers) < item.Size:
		return fmt.Errorf("%w: they have %d bytes and it has %d", ErrShortBuffer, totalBytes(item.Buffers), item.Size)
	}
	return nil
}
