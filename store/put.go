package store

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
	"github.com/serry-project/serry/transfer"
)

// commitTime is the minimum time that a call allows for committing its puts, even after its context has ended.
const commitTime = 2 * time.Second

// Put stores a value under a key that has none, and otherwise returns ErrExists. Of two puts of one key, the first to finish wins. If
// another client is already writing the key, Put waits for it for up to 2 seconds, instead of writing the value again.
// If the pool is full, Put waits until enough has been evicted.
func (c *Client) Put(ctx context.Context, key string, value []byte, options PutOptions) error {
	o := c.beginOne(ctx, key, value)
	defer o.free()
	return o.putAll(options)
}

// Upsert is Put with PutOptions.Replace.
func (c *Client) Upsert(ctx context.Context, key string, value []byte, options PutOptions) error {
	options.Replace = true
	return c.Put(ctx, key, value, options)
}

// PutBatch is Put for many keys, whose values may be in several buffers each. A batch may be larger than the pool.
func (c *Client) PutBatch(ctx context.Context, items []Item, options PutOptions) error {
	o := c.begin(ctx, items)
	defer o.free()
	return o.putAll(options)
}

func (o *operation) putAll(options PutOptions) error {
	o.check(func(item *Item) error {
		item.Size = totalBytes(item.Buffers)
		if item.Offsets != nil {
			return fmt.Errorf("%w: a put has no offsets; use Begin and Write", ErrInvalid)
		}
		return nil
	})
	o.preparePut(options)
	o.run((*operation).store)
	return o.result("put", nil)
}

// preparePut copies the options into o, and fails the items for which an option, the size or the group is invalid.
func (o *operation) preparePut(p PutOptions) {
	o.put.Replace, o.put.Replicas, o.put.Pin, o.put.PinTime, o.put.Preferred = p.Replace, uint8(p.Replicas), p.Pin, p.PinTime, p.Preferred
	o.put.DeviceReplicas, o.spaceWait = uint8(p.DeviceReplicas), p.SpaceWait
	o.check(func(item *Item) error {
		switch {
		case p.Replicas < 0 || p.Replicas > MaxReplicas:
			return fmt.Errorf("%w: %d replicas; want 1 to %d", ErrInvalid, p.Replicas, MaxReplicas)
		case p.DeviceReplicas < 0 || p.DeviceReplicas > MaxReplicas:
			return fmt.Errorf("%w: %d replicas on devices; want 0 to %d", ErrInvalid, p.DeviceReplicas, MaxReplicas)
		case p.Pin > info.HardPin || p.PinTime < 0 || p.SpaceWait < 0:
			return fmt.Errorf("%w: the pin is unknown, or PinTime or SpaceWait is negative", ErrInvalid)
		case item.Size <= 0 || item.Size > MaxObject:
			return fmt.Errorf("%w: the value has %d bytes; want 1 to %d", ErrInvalid, item.Size, int64(MaxObject))
		case len(item.Group) > MaxKey:
			return fmt.Errorf("%w: the group has %d bytes; want at most %d", ErrInvalid, len(item.Group), MaxKey)
		}
		return nil
	})
}

// reserve asks for the space of a batch, and fills o.objects with the items that got it.
func (o *operation) reserve(s *session.Session, hold uint64, batch []int) error {
	o.objects, o.locations = o.objects[:0], o.locations[:0]
	call, err := s.NewCall(o.ctx, o.deadline)
	if err != nil {
		return err
	}
	defer call.Close()
	call.Out.U64(hold)
	call.Out.U64(uint64(o.spaceWait))
	options := o.put
	options.Avoid = append(options.Avoid, s.Avoided()...)
	options.Encode(&call.Out)
	call.Out.U32(uint32(len(batch)))
	for _, i := range batch {
		protocol.EncodeText(&call.Out, o.items[i].Key)
		call.Out.U64(uint64(o.items[i].Size))
		protocol.EncodeText(&call.Out, o.items[i].Group)
	}
	if err := call.Do(protocol.Begin); err != nil {
		return err
	}
	return o.receiveLayouts(call, batch)
}

func (o *operation) store(s *session.Session, batch []int) error {
	hold := s.NewHold()
	defer s.Forget(hold)
	if err := o.reserve(s, hold, batch); err != nil || len(o.objects) == 0 {
		return err
	}
	o.write(s)
	o.commit(s, hold)
	for n := range o.objects {
		x := &o.objects[n]
		o.items[x.item].Err = x.err
		if errors.Is(x.err, ErrTransfer) || session.Repeatable(x.err) {
			o.retry(x.item, x.err)
		}
	}
	return nil
}

// write copies the buffers of o.objects to all replicas at once, and leaves the checksums of those bytes in o.stripes.
func (o *operation) write(s *session.Session) {
	o.listStripes()
	o.spans.Reset()
	for n := range o.objects {
		x := &o.objects[n]
		for f := range fragments(&o.items[x.item], x.layout.Shape) {
			locations := o.stripes[x.first+f.stripe].locations
			for r := 0; r < len(locations) && x.err == nil; r++ {
				target, err := s.Target(o.ctx, o.deadline, locations[r].Segment)
				if err != nil {
					x.err = fmt.Errorf("%w: %v", ErrTransfer, err)
					break
				}
				span := x.span(target, &locations[r], f, r == 0)
				span.Patient = true
				o.spans.Add(span)
			}
		}
	}
	o.spans.Run(o.ctx, transfer.Write, o.patience())
	o.collect()
	for i := range o.spans.Spans {
		span := &o.spans.Spans[i]
		if span.Err == nil {
			continue
		}
		st := &o.stripes[span.Tag]
		x := &o.objects[st.object]
		x.err, x.mayLand = st.err, x.mayLand || errors.Is(span.Err, transfer.ErrMayLand)
		s.Failed(span)
		if number := uint64(span.Target.Number); !errors.Is(span.Err, transfer.ErrKey) && !slices.Contains(o.put.Avoid, number) {
			o.put.Avoid = append(o.put.Avoid, number)
		}
	}
}

// commit ends the puts of o.objects. It publishes those without an error, aborts the others, and leaves each result in the object's err.
func (o *operation) commit(s *session.Session, hold uint64) {
	ctx, deadline := o.ctx, o.deadline
	if least := time.Now().Add(commitTime); deadline.Before(least) || ctx.Err() != nil {
		ctx, deadline = context.WithoutCancel(ctx), least
	}
	call, err := s.NewCall(ctx, deadline)
	if err == nil {
		defer call.Close()
		o.sendCommit(call, hold)
		err = call.Do(protocol.Commit)
	}
	var puts, bytes uint64
	for n := range o.objects {
		x, outcome := &o.objects[n], err
		if err == nil {
			outcome = commitOutcome(protocol.Status(call.In.U8()), call)
		}
		if x.err == nil {
			x.err = outcome
		}
		if x.err == nil {
			puts, bytes = puts+1, bytes+x.layout.Size
		}
	}
	o.client.counters.puts.Add(puts)
	o.client.counters.putBytes.Add(bytes)
}

func (o *operation) sendCommit(call *session.Call, hold uint64) {
	call.Out.U64(hold)
	call.Out.U32(uint32(len(o.objects)))
	for n := range o.objects {
		x := &o.objects[n]
		action, stripes := protocol.Abort, []stripe(nil)
		if x.mayLand {
			action = protocol.Abandon
		} else if x.err == nil {
			action, stripes = protocol.Publish, o.stripes[x.first:][:x.layout.Stripes()]
		}
		call.Out.U32(uint32(x.position))
		call.Out.U8(uint8(action))
		call.Out.U32(uint32(len(stripes)))
		for i := range stripes {
			call.Out.U32(stripes[i].checksum)
		}
	}
}

func commitOutcome(status protocol.Status, call *session.Call) error {
	switch {
	case call.In.Bad:
		return call.Complete()
	case status == protocol.NoSegment:
		return fmt.Errorf("%w: its segment has left the pool", ErrTransfer)
	case status == protocol.Uncertain:
		return fmt.Errorf("%w: an owner has not confirmed its replica; %w", ErrUnavailable, ErrUncertain)
	}
	return status.Err()
}
