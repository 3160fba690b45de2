package weights

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/singleflight"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/internal/weights/verified"
	"github.com/serry-project/serry/transfer"
)

const (
	// window is the number of pieces in flight. They share the link, so each additional piece delays every hop of the chain of workers.
	window = 4
	// rounds is how often all holders are tried for a piece. Each round has twice the timeout of the one before.
	rounds = 3
	// progressDelay is how long an operation runs before it starts to show progress.
	progressDelay = time.Second
)

// fetch is the background transfer of one version into the staging copy. choice guards sources and failed.
type fetch struct {
	*node
	to            *holding
	staging, base *memory // base holds the version numbered to.Base; nil if there is none
	model         *model  // the tensors that the version must fit, or nil

	total              int64
	verified, received atomic.Int64
	stop               context.CancelFunc
	done               chan struct{}
	err                error // set before done is closed
	surveying          singleflight.Group

	choice  sync.Mutex
	sources []rollout.Holder // best first; the slice is replaced, never modified
	failed  map[string]error // the last error of each holder, by address
}

func (f *fetch) ended() bool {
	select {
	case <-f.done:
		return true
	default:
		return false
	}
}

func (f *fetch) failure() error {
	if !f.ended() {
		return nil
	}
	return f.err
}

func (f *fetch) start(deadline time.Time) {
	for _, p := range f.to.pieces.All {
		f.total += int64(p.Bytes)
	}
	ctx, stop := context.WithDeadline(f.ctx, deadline)
	f.stop, f.done, f.failed = stop, make(chan struct{}), map[string]error{}
	finish := func(err error) {
		if errors.Is(ctx.Err(), context.DeadlineExceeded) && err != nil {
			err = fmt.Errorf("%w with %d of %d MiB", transfer.ErrTimeout, f.verified.Load()>>20, f.total>>20)
		}
		stop()
		if err != nil {
			f.err = fmt.Errorf("cannot fetch version %d: %w", f.to.Version.Number, err)
			f.withdraw(f.to)
		} else {
			f.setState(f.to, rollout.Staged)
		}
		close(f.done)
	}
	if !f.spawn(func() { finish(f.run(ctx)) }) {
		finish(transfer.ErrClosed)
	}
}

// run fetches all pieces. Meanwhile it updates the list of holders as statuses arrive, and shows progress.
func (f *fetch) run(ctx context.Context) error {
	f.refresh(ctx)
	order, next, outcome := f.to.pieces.Order(), atomic.Int64{}, make(chan error, 1)
	group, ctx := errgroup.WithContext(ctx)
	for range window {
		group.Go(func() (err error) {
			defer bug.Returned(&err)
			for i := next.Add(1); i <= int64(len(order)) && err == nil; i = next.Add(1) {
				err = f.piece(ctx, order[i-1])
			}
			return err
		})
	}
	go func() {
		defer bug.Caught()
		outcome <- group.Wait()
	}()
	line, tick := progress.On(f.Progress), time.NewTicker(progressDelay)
	defer line.Clear()
	defer tick.Stop()
	for {
		select {
		case err := <-outcome:
			// Check this before the ranks vote, so that a mismatch keeps all ranks of an instance from switching.
			if err == nil && f.model != nil {
				err = f.model.checkTies(f.staging)
			}
			return err
		case <-f.peers.news:
			f.refresh(ctx)
		case <-tick.C:
			line.Say("serry: fetching version %d of the weights: %d of %d MiB", f.to.Version.Number, f.verified.Load()>>20, f.total>>20)
		}
	}
}

func (f *fetch) refresh(ctx context.Context) {
	self := rollout.Holder{Holding: rollout.Holding{Ticket: f.to.Ticket, Base: f.to.Base}, Addr: f.Engine.Addr()}
	sources := rollout.Sources(self, f.holdersOf(ctx, f.to.Version))
	f.withLock(func() { f.sources = sources })
}

func (f *fetch) withLock(change func()) {
	f.choice.Lock()
	defer f.choice.Unlock()
	change()
}

// assign divides a box among the best holders, except those in avoid, which have failed for this piece. A holder that has failed for
// another piece is skipped only in round 0.
func (f *fetch) assign(s *rollout.Slice, b rollout.Box, avoid map[string]error, round int) (fragments []rollout.Fragment, missing []rollout.Box) {
	f.choice.Lock()
	defer f.choice.Unlock()
	usable := f.sources
	if len(f.failed)+len(avoid) > 0 {
		usable = slices.DeleteFunc(slices.Clone(usable), func(h rollout.Holder) bool { return avoid[h.Addr] != nil || round == 0 && f.failed[h.Addr] != nil })
	}
	return rollout.Assign(s.Name, b, usable)
}

// piece fetches piece i, from as many holders as needed, verifies it, and makes it available to peers.
func (f *fetch) piece(ctx context.Context, i int) error {
	p := &f.to.pieces.All[i]
	s, data := &f.to.pieces.Slices[p.Slice], f.staging.piece(p)
	var changes rollout.Changes
	if f.base != nil {
		changes = rollout.NewChanges(p.Box.Len())
	}
	todo, avoid, round, checksum, whole := []rollout.Box{p.Box}, map[string]error{}, 0, uint32(0), false
	var cause error
	for len(todo) > 0 {
		if err := ctx.Err(); err != nil {
			return err
		}
		fragments, missing := f.assign(s, todo[0], avoid, round)
		if len(missing) > 0 {
			round++
			if round == rounds {
				return errors.Join(fmt.Errorf("%w %s any more (%s)", ErrNoHolder, s.Describe(missing[0]), f.describePeers(0)), cause)
			}
			_, _, _ = f.surveying.Do("", func() (any, error) {
				f.survey(ctx, round)
				f.refresh(ctx)
				return nil, nil
			})
			clear(avoid)
			continue
		}
		todo = todo[1:]
		for _, x := range fragments {
			o, err := f.fragment(ctx, p, x, changes, f.Stall<<round)
			switch {
			case err != nil || o.Kind == rollout.NotYet:
				todo = append(todo, x.Box)
			case o.Kind != rollout.AsDelta:
				changes = nil
			}
			checksum, whole = o.Checksum, x.Box == p.Box
			if err != nil {
				cause = fmt.Errorf("%s from %s: %w", s.Describe(x.Box), x.Holder.Addr, err)
				avoid[x.Holder.Addr] = err
			}
			if err != nil || round > 0 { // a success in a later round clears the holder's failure
				f.withLock(func() { f.failed[x.Holder.Addr] = err })
			}
		}
	}
	if !whole {
		checksum = verified.Sum(0, data)
	}
	f.to.checksums[i], f.to.changes[i] = checksum, changes
	close(f.to.ready[i])
	f.verified.Add(int64(p.Bytes))
	return nil
}

// fragment fetches part of a piece from one holder. If changes is not nil it asks for a delta, and marks the changed elements there.
func (f *fetch) fragment(ctx context.Context, p *rollout.Piece, x rollout.Fragment, changes rollout.Changes, timeout time.Duration) (rollout.Offer, error) {
	r := rollout.Request{Vote: x.Holder.Version.Vote(), LayoutID: x.Holder.LayoutID, Slice: x.Slice, Box: x.Box}
	if changes != nil {
		r.Base = f.to.Base
	}
	peer, answer, err := f.call(ctx, x.Holder.Addr, timeout, r.Append([]byte{rollout.AskBox}))
	if err != nil {
		return rollout.Offer{}, err
	}
	o, err := rollout.ParseOffer(answer)
	if err != nil || o.Kind == rollout.NotYet {
		return o, err
	}
	size, data := f.to.pieces.Slices[p.Slice].ElementBytes, f.staging.piece(p)
	if o.Kind == rollout.AsDelta {
		if changes == nil {
			return o, rollout.ErrMalformed
		}
		f.received.Add(int64(len(o.Data)))
		if ok, err := f.patch(p, x.Box, o, changes); ok || err != nil && !errors.Is(err, errFreed) {
			return o, err
		}
		// The delta did not give the right data, so fetch the full data. The program has modified or freed its tensors, or they hold a
		// different version with the base's number.
		return f.fragment(ctx, p, x, nil, timeout)
	}
	f.received.Add(int64(x.Box.Len() * size))
	if o.Kind == rollout.Inline {
		if len(o.Data) != x.Box.Len()*size || verified.Sum(0, o.Data) != o.Checksum {
			return o, ErrCorrupt
		}
		for run := range x.Box.Runs(x.Box, p.Box) {
			copy(data[run.To*size:][:run.N*size], o.Data[run.From*size:])
		}
		return o, nil
	}
	var requests []transfer.Request
	for run := range x.Box.Runs(x.Holder.Layout.Slices[x.Slice].Box, p.Box) {
		requests = append(requests, transfer.Request{Key: o.Key, Offset: o.Offset + uint64(run.From*size), Local: data[run.To*size:][:run.N*size]})
	}
	return o, verified.Read(ctx, peer, requests, o.Checksum, verified.Options{Patience: timeout})
}

// patch builds box b of a piece from the base version and the offer's delta. It reports whether the result has the offer's checksum.
func (f *fetch) patch(p *rollout.Piece, b rollout.Box, o rollout.Offer, changes rollout.Changes) (bool, error) {
	size, data, old := f.to.pieces.Slices[p.Slice].ElementBytes, f.staging.piece(p), f.base.piece(p)
	if b != p.Box { // copy from the GPU once, instead of once for each run
		buffer := scratch.Get().(*[verified.ChunkBytes]byte)
		defer scratch.Put(buffer)
		if err := move(buffer[:p.Bytes], old); err != nil {
			return false, err
		}
		for run := range b.Runs(p.Box, p.Box) {
			copy(data[run.To*size:][:run.N*size], buffer[run.From*size:])
		}
	} else if err := move(data, old); err != nil {
		return false, err
	}
	runs, sum := b.Runs(b, p.Box), uint32(0)
	if err := rollout.Apply(o.Data, data, changes, size, runs); err != nil {
		return false, err
	}
	for run := range runs {
		sum = verified.Sum(sum, data[run.To*size:][:run.N*size])
	}
	return sum == o.Checksum, nil
}
