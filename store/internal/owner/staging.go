package owner

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/internal/disk"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/transfer"
)

const (
	maxSlots = 32
	// slotTime is how long a slot waits for a word from its reader before another may take it.
	slotTime = 3 * time.Second
)

// staging is the registered memory through which pieces on the disks are read.
type staging struct {
	engine  *transfer.Engine
	freed   chan struct{}
	waiting atomic.Int64 // the calls of acquire

	mu      sync.Mutex
	slots   []*slot
	tickets uint64
	closed  bool
}

// slot is one staging buffer. The lock of staging guards its ticket and time.
type slot struct {
	memory []byte
	key    transfer.Key
	ticket uint64    // identifies the read that holds the slot; 0 if the slot is free
	filled time.Time // when the slot was handed to its reader, or last renewed; zero while the disk is being read
}

func (x *staging) init(e *transfer.Engine) { x.engine, x.freed = e, make(chan struct{}, maxSlots) }

func (x *staging) acquire(ctx context.Context) (*slot, error) {
	x.waiting.Add(1)
	defer x.waiting.Add(-1)
	for {
		if s, err := x.take(); s != nil || err != nil {
			return s, err
		}
		select {
		case <-x.freed:
		case <-time.After(slotTime / 10):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (x *staging) take() (*slot, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.closed {
		return nil, errClosed
	}
	i := slices.IndexFunc(x.slots, func(s *slot) bool { return s.ticket == 0 })
	if i < 0 && len(x.slots) < maxSlots {
		memory, err := mapMemory(protocol.MaxStaged + disk.Slack)
		if err != nil {
			return nil, err
		}
		key, err := x.engine.Register(memory, transfer.RegionOptions{ReadOnly: true})
		if err != nil {
			Free(memory)
			return nil, err
		}
		i, x.slots = len(x.slots), append(x.slots, &slot{memory: memory, key: key})
	}
	if i < 0 {
		i = slices.IndexFunc(x.slots, func(s *slot) bool { return !s.filled.IsZero() && time.Since(s.filled) > slotTime })
		if i < 0 {
			return nil, nil
		}
	}
	x.tickets++
	x.slots[i].ticket, x.slots[i].filled = x.tickets, time.Time{}
	return x.slots[i], nil
}

// markFilled marks a slot as filled, which starts its reader's slotTime, and returns the ticket.
func (x *staging) markFilled(s *slot) uint64 {
	x.mu.Lock()
	defer x.mu.Unlock()
	s.filled = time.Now()
	return s.ticket
}

func (x *staging) release(ticket uint64) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	i := slices.IndexFunc(x.slots, func(s *slot) bool { return s.ticket == ticket && !s.filled.IsZero() })
	if i >= 0 {
		x.slots[i].ticket, x.slots[i].filled = 0, time.Time{}
		select {
		case x.freed <- struct{}{}:
		default:
		}
	}
	return i >= 0
}

// keep implements mover.Stager.Keep.
func (x *staging) keep(ticket uint64) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	if ticket == 0 {
		read := func(s *slot) bool { return !s.filled.IsZero() && time.Since(s.filled) < slotTime }
		return x.waiting.Load() > 0 && slices.ContainsFunc(x.slots, read)
	}
	i := slices.IndexFunc(x.slots, func(s *slot) bool { return s.ticket == ticket && !s.filled.IsZero() })
	if i >= 0 {
		x.slots[i].filled = time.Now()
	}
	return i >= 0
}

// close frees the slots, except those that a hung disk read may still write to.
func (x *staging) close() {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, s := range x.slots {
		_ = x.engine.Unregister(s.key)
		if s.ticket == 0 || !s.filled.IsZero() {
			Free(s.memory)
		}
	}
	x.slots, x.closed = nil, true
}

// Stage implements mover.Stager. It returns when ctx ends, even if the disk hangs.
func (o *Owner) Stage(ctx context.Context, r protocol.StageRequest) (protocol.Staged, error) {
	s := o.findDisk(r.Segment)
	if s == nil {
		return protocol.Staged{}, errors.New("the disk has left the pool")
	}
	slot, err := o.staging.acquire(ctx)
	if err != nil {
		return protocol.Staged{}, err
	}
	var staged protocol.Staged
	done := make(chan error)
	go func() {
		defer bug.Caught()
		var err error
		staged, err = o.fill(s, slot, r)
		select {
		case done <- err:
		case <-ctx.Done():
			o.staging.release(staged.Ticket)
		}
	}()
	select {
	case err := <-done:
		return staged, err
	case <-ctx.Done():
		return protocol.Staged{}, fmt.Errorf("%w: the disk does not answer: %w", transfer.ErrTimeout, ctx.Err())
	}
}

// fill reads a range from the disk into a slot. After an error it frees the slot.
func (o *Owner) fill(s *Segment, slot *slot, r protocol.StageRequest) (protocol.Staged, error) {
	var start int
	var sum uint32
	err := s.use(func() (err error) {
		piece, _ := s.volume.Piece(r.Piece)
		err = s.calls.watch(func() (err error) {
			start, err = s.volume.Read(r.Piece, r.Offset, r.Length, slot.memory)
			return err
		})
		o.health.noteRead(s.dir, err)
		if a := s.tier.attached.Load(); a != nil && piece.Version != 0 && errors.Is(err, protocol.ErrCorrupt) {
			a.damaged(s, piece, err)
			a.out.Flush()
		}
		if err == nil && r.Sum {
			sum = wire.Checksum(0, slot.memory[start:][:r.Length])
		}
		return err
	})
	ticket := o.staging.markFilled(slot)
	if err == nil {
		return protocol.Staged{Ticket: ticket, Key: slot.key, Offset: uint64(start), Checksum: sum}, nil
	}
	o.staging.release(ticket)
	if !errors.Is(err, protocol.ErrCorrupt) {
		err = errors.New("the disk no longer has the object")
	}
	return protocol.Staged{}, err
}

// Unstage implements mover.Stager.
func (o *Owner) Unstage(_ context.Context, ticket uint64) bool { return o.staging.release(ticket) }

// Keep implements mover.Stager.
func (o *Owner) Keep(_ context.Context, ticket uint64) bool { return o.staging.keep(ticket) }

func (o *Owner) serveStage(ctx context.Context, _ peernet.Address, request []byte) ([]byte, error) {
	var r protocol.StageRequest
	d := codec.Decoder{Rest: request}
	r.Decode(&d)
	if !d.Complete() {
		return nil, protocol.ErrInvalid
	}
	staged, err := o.Stage(ctx, r)
	e := codec.Encoder{uint8(protocol.StatusOf(err))}
	if err == nil {
		staged.Encode(&e)
	} else if errors.Is(err, disk.ErrIO) {
		e = append(e, err.Error()...)
	}
	return e, nil
}

func (o *Owner) serveUnstage(_ context.Context, _ peernet.Address, request []byte) ([]byte, error) {
	var e codec.Encoder
	e.Bool(o.staging.release((&codec.Decoder{Rest: request}).U64()))
	return e, nil
}

func (o *Owner) serveKeep(_ context.Context, _ peernet.Address, request []byte) ([]byte, error) {
	var e codec.Encoder
	e.Bool(o.staging.keep((&codec.Decoder{Rest: request}).U64()))
	return e, nil
}
