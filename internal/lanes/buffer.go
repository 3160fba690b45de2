package lanes

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

const (
	// leastGrantTimeout allows for ranks that must first meet in a store.
	leastGrantTimeout = 5 * time.Minute
	// longestTimeout keeps the deadlines from overflowing.
	longestTimeout = time.Duration(1 << 59)
	// grace is the part of a gate's deadline that does not depend on the timeout.
	grace    = 10 * time.Second
	maxBytes = 1 << 44
)

// Buffer is the two lanes of one rank. Any goroutine may use it.
type Buffer struct {
	desk
	device   *gpu.Device
	outboxes atomic.Pointer[outboxes] // Grow replaces them
	host     []byte
	stream   gpu.Stream    // for commands
	skipped  atomic.Uint32 // the argument of Skip

	router    atomic.Pointer[Router]
	stop      context.CancelFunc // ends answer
	answering sync.WaitGroup

	launching sync.Mutex // guards the following
	lanes     [Count]kernels.Lane
	batch     *gpu.Batch
	kernels   *kernels.Lanes // nil once the Buffer is closed
}

// New makes the lanes of one of so many ranks. resultBytes is the room for the results of both lanes, and the
// tokens take one rank's share more. New waits for all work on the GPU.
func New(d *gpu.Device, rank, ranks int, resultBytes uint64) (_ *Buffer, err error) {
	switch {
	case ranks > kernels.LaneRanks:
		return nil, Unsupported(fmt.Sprintf("the buffer has %d ranks, and the limit is %d", ranks, kernels.LaneRanks))
	case rank < 0 || rank >= ranks || resultBytes > maxBytes:
		return nil, fmt.Errorf("rank %d of %d cannot have a buffer of %d bytes", rank, ranks, resultBytes)
	case !d.CanShare():
		return nil, Unsupported(fmt.Sprintf("%v cannot share memory with other processes", d))
	}
	b := &Buffer{desk: desk{rank: uint32(rank)}, device: d}
	if b.stream, err = d.SharedStream(gpu.ForGroups); err != nil {
		return nil, err
	}
	b.batch = b.stream.NewBatch()
	sharers := 1
	if knob.EPShareGPU.Value() {
		sharers = ranks
	}
	if b.kernels, err = kernels.NewLanes(b.batch, sharers); err != nil {
		return nil, err
	}
	if b.host, err = d.Pinned(pinnedBytes); err != nil {
		return nil, err
	}
	clear(b.host)
	b.pinned = asPinned(b.host)
	for i := range b.pinned.mailboxes {
		b.pinned.mailboxes[i].Timeout.Store(int64(leastGrantTimeout))
	}
	part := aligned(resultBytes / uint64(Count*ranks))
	o, err := newOutboxes(d, Card{GPU: d.UUID, PartBytes: part, Rank: uint32(rank), Ranks: uint32(ranks)})
	if err != nil {
		d.FreePinned(b.host)
		return nil, err
	}
	b.outboxes.Store(o)
	ctx, stop := context.WithCancel(context.Background())
	b.stop = stop
	b.answering.Go(func() {
		defer bug.Caught()
		b.answer(ctx)
	})
	if err := b.startLanes(); err != nil {
		return nil, errors.Join(err, b.Close())
	}
	return b, nil
}

func aligned(partBytes uint64) uint64 { return (partBytes + 255) &^ 255 }

// startLanes puts new lanes into the outboxes. The GPU must be idle.
func (b *Buffer) startLanes() error {
	o := b.outboxes.Load()
	own := o.addresses(o.own)
	var mailboxes [Count]uint64
	b.locked(func() {
		b.held = [Count]*Session{}
		for i := range mailboxes {
			m := &b.pinned.mailboxes[i]
			m.Request.Store(0)
			m.Granted.Store(0)
			mailboxes[i] = addressOf(m)
		}
	})
	err := b.launch(b.stream.Handle(), func() {
		for i := range b.lanes {
			b.lanes[i] = kernels.Lane{
				Outbox: own[i], Sibling: own[1-i], Mailbox: mailboxes[i], PartBytes: o.card.PartBytes, Rank: b.rank,
			}
			b.batch.Zero(gpu.Bytes(own[i], kernels.LaneTableBytes))
		}
	})
	return errors.Join(err, b.Drain())
}

// Card implements GPU.
func (b *Buffer) Card() Card {
	c := b.outboxes.Load().card
	b.locked(func() { c.Tag = b.tag })
	return c
}

// Fits returns Unsupported unless the lanes can run steps of this shape. All ranks of a session get the same.
func (b *Buffer) Fits(s *kernels.Step) error { return b.outboxes.Load().card.fits(s) }

func (card *Card) fits(s *kernels.Step) error {
	multiple := [...]uint32{8, 128, 128, 512}[min(s.FP8, kernels.Exponents)]
	for _, limit := range [...]struct {
		what    string
		n, most uint64
	}{
		{"the number of ranks", uint64(s.Ranks), uint64(card.Ranks)},
		{"the number of experts", uint64(s.Ranks) * uint64(s.LocalExperts), kernels.LaneExperts},
		{"top-k", uint64(max(s.TopK, s.IDColumns)), kernels.LaneTopK},
		{"top-k times the largest number of tokens", uint64(s.TopK) * uint64(s.MaxTokens), kernels.LaneChoices},
		{"the hidden size", uint64(s.Hidden), kernels.LaneHidden},
	} {
		if limit.n == 0 || limit.n > limit.most {
			return Unsupported(fmt.Sprintf("%s is %d, and the limit is %d", limit.what, limit.n, limit.most))
		}
	}
	if s.Hidden%multiple != 0 {
		return Unsupported(fmt.Sprintf("the hidden size %d is no multiple of %d", s.Hidden, multiple))
	}
	if part := partBytes(s, s.TopK); part > card.PartBytes {
		parts := Count * uint64(card.Ranks)
		return Unsupported(fmt.Sprintf("the step needs a buffer of %d bytes, but it has %d; pass at least the size hint, "+
			"and for a top-k above 16, dispatch once before the first capture", part*parts, card.PartBytes*parts))
	}
	return nil
}

// partBytes returns the room that one source's results need with a given top-k.
func partBytes(s *kernels.Step, topK uint32) uint64 {
	return 2 * uint64(s.MaxTokens) * uint64(min(topK, s.LocalExperts)) * uint64(s.Hidden)
}

// Run queues a phase of a step on a stream, which may be capturing. The phases of a lane must run one after the
// other. Run waits for nothing, and allocates nothing.
func (b *Buffer) Run(stream uintptr, lane int, phase kernels.Phase, s *kernels.Step) error {
	if err := b.Fits(s); err != nil {
		return err
	}
	if uint(lane) >= Count || s.Tokens > s.MaxTokens {
		return fmt.Errorf("cannot run %d of at most %d tokens on lane %d", s.Tokens, s.MaxTokens, lane)
	}
	s.Timeout = min(s.Timeout, longestTimeout)
	return b.launch(stream, func() { b.kernels.Run(b.lanes[lane], phase, s) })
}

// Mask queues a kernel that writes 1 into int32 [ranks] for each rank that is masked, or that the steps before it
// have lacked. It masks all ranks if a lane is out.
func (b *Buffer) Mask(stream uintptr, out uint64) error {
	return b.launch(stream, func() { b.kernels.Mask(b.lanes[0], out, int(b.outboxes.Load().card.Ranks)) })
}

func (b *Buffer) launch(stream uintptr, add func()) error {
	b.launching.Lock()
	defer b.launching.Unlock()
	if b.kernels == nil {
		return errClosed
	}
	b.batch.Use(b.device.Stream(stream))
	add()
	return b.leaveIfBroken(b.batch.Submit())
}

// leaveIfBroken takes this rank out of its worlds if err means that the GPU will run no further step.
func (b *Buffer) leaveIfBroken(err error) error {
	if errors.Is(err, gpu.ErrSticky) || errors.Is(err, context.DeadlineExceeded) {
		b.locked(func() {
			for s := range b.known {
				if s.usable() {
					_ = s.link.group.Internal(portKey).GPUFailed(err)
				}
			}
		})
	}
	return err
}

// Drain waits for all work on the GPU. It also unmaps the outboxes of dead ranks that no session needs any more.
func (b *Buffer) Drain() error {
	var limit time.Duration
	b.locked(func() { limit = 2 * (time.Duration(b.pinned.mailboxes[0].Timeout.Load()) + grace) })
	if limit == 0 {
		return nil // it is closed
	}
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	if err := b.device.Synchronize(ctx); err != nil {
		return b.leaveIfBroken(err)
	}
	var needed map[[16]byte]bool
	b.locked(func() { needed = b.needed() })
	b.outboxes.Load().prune(needed)
	return nil
}

var noRanks [Count]uint8

// command runs a command on both lanes of an idle GPU, and returns their answers.
func (b *Buffer) command(c kernels.Command, ranks [Count]uint8) (answers [Count]uint64, err error) {
	err = b.launch(b.stream.Handle(), func() {
		for i, lane := range b.lanes {
			b.kernels.Command(lane, c, ranks[i])
		}
	})
	if err == nil {
		err = b.Drain()
	}
	b.locked(func() {
		for i := range answers {
			answers[i] = b.pinned.mailboxes[i].Answer.Load()
		}
	})
	return answers, err
}

// Skip waits for the GPU, and makes this rank's later steps leave out the experts of some ranks.
func (b *Buffer) Skip(ranks uint8) error {
	if err := b.Drain(); err != nil {
		return err
	}
	b.skipped.Store(uint32(ranks))
	_, err := b.command(kernels.Skip, [Count]uint8{ranks, ranks})
	return err
}

// Pause implements GPU.
func (b *Buffer) Pause(s *Session) (inFlight int, err error) {
	if err := b.Drain(); err != nil {
		return 0, err
	}
	phases, err := b.command(kernels.Pause, noRanks)
	if errors.Is(err, errClosed) {
		return 0, nil
	}
	b.locked(func() {
		for lane, phase := range phases {
			if phase != 0 && b.held[lane] == s {
				inFlight++
			}
		}
	})
	return inFlight, err
}

// Fail takes the place of a phase with bad arguments. The queued steps finish, and later ones fail on all ranks.
func (b *Buffer) Fail(reason string) error {
	if err := b.Drain(); err != nil {
		return err
	}
	b.locked(func() { b.fail(reason) })
	_, err := b.command(kernels.Withdraw, noRanks)
	return err
}

// Reset waits for the GPU, forgets the ranks that steps have lacked, and makes each lane ask for a session in its
// next dispatch. If Err is not nil, it clears that and abandons the steps in flight.
func (b *Buffer) Reset() (abandoned bool, err error) {
	if err := b.Drain(); err != nil {
		return false, err
	}
	abandoned = b.Err() != nil
	if abandoned {
		if err := b.restart(); err != nil {
			return false, err
		}
	}
	phases, err := b.command(kernels.Renew, noRanks)
	if err != nil {
		return abandoned, err
	}
	b.locked(func() {
		for lane, phase := range phases {
			if phase == 0 {
				b.held[lane] = nil
			}
		}
	})
	return abandoned, errors.Join(b.forgetLost(), b.Drain())
}

// forgetLost makes each lane drop the ranks that the other has dropped. Otherwise a lane that the program does not
// use would keep a dead rank's memory mapped.
func (b *Buffer) forgetLost() error {
	return b.launch(b.stream.Handle(), func() {
		b.locked(func() {
			for s := range b.known {
				for lane, held := range b.held {
					if lost := s.droppedByOther(lane); lost != 0 && held != s {
						b.kernels.Forget(b.lanes[lane], addressOf(&s.Pages[lane]), lost)
					}
				}
			}
		})
	})
}

// Close waits for the GPU and frees the memory, which no graph may use afterwards. The peers keep their mappings.
func (b *Buffer) Close() error {
	b.launching.Lock()
	defer b.launching.Unlock()
	if b.kernels == nil {
		return nil
	}
	b.kernels = nil
	err := b.Drain()
	b.locked(func() {
		for s := range b.known {
			s.stop(errClosed)
		}
		b.pinned = nil
	})
	b.stop()
	b.answering.Wait()
	b.Route(nil)
	if !errors.Is(err, context.DeadlineExceeded) { // otherwise kernels may still run
		b.outboxes.Load().close()
		b.device.FreePinned(b.host)
	}
	return err
}
