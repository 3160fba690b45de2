package weights

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/transfer"
)

// Receiver is one worker. It fetches a version into a staging copy in the background, and changes its tensors only in Switch.
type Receiver struct {
	*node

	calls   sync.Mutex
	layout  *rollout.Layout // nil until a receiver without tensors selects slices or has a version
	found   *rollout.Layout // what the last search was for
	tensors *memory         // has the current version
	staging *memory
	inPlace bool // tensors are the program's
	current *holding
	fetch   *fetch // the last one, until Switch takes it
}

// NewReceiver returns a worker whose slices are in the program's host or GPU memory. Peers read that, so the program must not write to it.
//
// With no slices, the worker keeps the tensors of its first version, or those of Select, in memory of its own. That is for a program that
// repacks them, with Read.
func NewReceiver(cfg Config, list []rollout.Slice, data [][]byte) (r *Receiver, err error) {
	r = &Receiver{inPlace: len(list) > 0}
	if r.node, err = newNode(cfg); err != nil || !r.inPlace {
		return r, err
	}
	if r.layout, err = newLayout(list); err != nil {
		return nil, err
	}
	if r.tensors, err = adopt(cfg.Engine, r.layout, data); err != nil {
		return nil, err
	}
	return r, nil
}

// Fetch finds a version, or for 0 the current one, starts to fetch it, and returns its number. It gives up a different one that is
// being fetched or is staged. ctx bounds the search, and timeout the whole fetch.
func (r *Receiver) Fetch(ctx context.Context, number uint64, timeout time.Duration) (uint64, error) {
	r.calls.Lock()
	defer r.calls.Unlock()
	deadline := time.Now().Add(timeout)
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	v, layout, err := r.find(ctx, number)
	if err != nil || r.fetch != nil && r.fetch.to.vote == v.Vote() && r.fetch.failure() == nil {
		return v.Number, err
	}
	r.discard()
	if r.current != nil && r.current.vote == v.Vote() {
		return v.Number, nil
	}
	if r.staging == nil {
		if r.staging, err = allocate(r.Engine, layout); err != nil {
			return 0, err
		}
	}
	f := &fetch{node: r.node, to: newHolding(cut(layout), r.staging), staging: r.staging}
	f.to.Version, f.to.vote, f.to.Ticket = v, v.Vote(), 1
	for _, h := range r.holders() {
		if h.Version.Within(v) {
			f.to.Ticket = max(f.to.Ticket, h.Ticket+1)
		}
	}
	if old := r.current; old != nil {
		f.to.Base, f.base = old.Version.Number, r.tensors
		old.change(func() { clear(old.changes) }) // so that there is one set of them
	}
	r.offer(f.to)
	r.survey(ctx, 0) // of two workers that begin at once, each now knows of the other
	r.fetch = f
	f.start(deadline)
	return v.Number, nil
}

// Find is the search of Fetch alone. For a receiver without slices, Slices then returns the published tensors.
func (r *Receiver) Find(ctx context.Context, number uint64) (uint64, error) {
	r.calls.Lock()
	defer r.calls.Unlock()
	v, _, err := r.find(ctx, number)
	return v.Number, err
}

// Select says which slices a receiver that was made without any is to keep, before its first version. An empty list means all.
func (r *Receiver) Select(list []rollout.Slice) (err error) {
	r.calls.Lock()
	defer r.calls.Unlock()
	if r.inPlace || r.current != nil {
		return invalid("only a receiver without tensors and without a version can select slices")
	}
	r.discard()
	if r.layout = nil; len(list) > 0 {
		r.layout, err = newLayout(list)
	}
	return err
}

func (r *Receiver) find(ctx context.Context, number uint64) (rollout.Version, *rollout.Layout, error) {
	r.survey(ctx, 0)
	v, layout, err := r.choose(ctx, number)
	if errors.Is(err, ErrNoHolder) {
		r.survey(ctx, 1)
		v, layout, err = r.choose(ctx, number)
	}
	switch {
	case r.ctx.Err() != nil:
		err = transfer.ErrClosed
	case errors.Is(err, ErrNoHolder) && ctx.Err() != nil:
		err = fmt.Errorf("%w while looking for a holder (%s)", transfer.ErrTimeout, r.describePeers())
	case errors.Is(err, ErrNoHolder):
		err = fmt.Errorf("%w (%s)", err, r.describePeers())
	case err == nil:
		r.found = layout
	}
	return v, layout, err
}

// choose returns the best version of which the peers have all that this worker needs.
func (r *Receiver) choose(ctx context.Context, number uint64) (v rollout.Version, layout *rollout.Layout, err error) {
	all, own := r.holders(), r.status(false).Holdings
	for _, h := range own {
		all = append(all, rollout.Holder{Holding: h})
	}
	if err = fmt.Errorf("%w version %d", ErrNoHolder, number); number == 0 {
		err = fmt.Errorf("%w a whole version", ErrNoHolder)
	}
	for _, v := range rollout.Candidates(number, all) {
		if slices.ContainsFunc(own, func(h rollout.Holding) bool { return h.State != rollout.Fetching && h.Version.Within(v) }) {
			return v, cmp.Or(r.layout, r.found), nil
		}
		holders := slices.DeleteFunc(r.holdersOf(ctx, v), func(h rollout.Holder) bool { return h.State == rollout.Fetching })
		if len(holders) == 0 {
			continue
		}
		if layout, err = r.layout, nil; layout == nil {
			layout, err = rollout.Whole(holders)
		}
		if err == nil {
			err = rollout.Check(layout, v, holders)
		}
		if !errors.Is(err, ErrNoHolder) {
			return v, layout, err
		}
	}
	return v, nil, err
}

// Discard gives up the version that is being fetched or is staged.
func (r *Receiver) Discard() {
	r.calls.Lock()
	defer r.calls.Unlock()
	r.discard()
}

func (r *Receiver) discard() {
	if f := r.fetch; f != nil {
		f.stop()
		<-f.done
		r.withdraw(f.to)
	}
	if r.fetch = nil; !r.inPlace {
		r.staging.free()
		r.staging = nil
	}
}

// Wait returns the outcome of the fetch. If ctx ends first, it returns ctx.Err(), and the fetch goes on.
func (r *Receiver) Wait(ctx context.Context) error {
	r.calls.Lock()
	f := r.fetch
	r.calls.Unlock()
	if f == nil {
		return nil
	}
	select {
	case <-f.done:
		return f.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Status describes a receiver.
type Status struct {
	Current, Staged uint64 // numbers of versions, or 0
	// Vote stands for the version that this rank would have after Switch.
	Vote     uint64
	Fetching bool
	// Of the last fetch, Done of Total bytes are verified, for which Received have arrived as pieces and deltas.
	Done, Total, Received int64
}

// Status returns the present state.
func (r *Receiver) Status() Status {
	r.calls.Lock()
	defer r.calls.Unlock()
	return r.statusLocked()
}

func (r *Receiver) currentVote() uint64 {
	if r.current == nil {
		return rollout.Version{}.Vote()
	}
	return r.current.vote
}

func (r *Receiver) statusLocked() Status {
	s := Status{Vote: r.currentVote()}
	if r.current != nil {
		s.Current = r.current.Version.Number
	}
	if f := r.fetch; f != nil {
		s.Fetching = !f.ended()
		s.Done, s.Total, s.Received = f.verified.Load(), f.total, f.received.Load()
		if !s.Fetching && f.err == nil {
			s.Staged, s.Vote = f.to.Version.Number, f.to.vote
		}
	}
	return s
}

// Switch makes the staged version the current one. The ranks of an instance exchange their Status.Vote between the same two steps, and
// each calls Switch with all of them: then all have the same version, or all get ErrDisagree and keep theirs. A lost rank's vote is 0.
func (r *Receiver) Switch(mine uint64, votes []uint64) error {
	r.calls.Lock()
	defer r.calls.Unlock()
	if r.ctx.Err() != nil {
		return transfer.ErrClosed
	} else if err := rollout.Agree(mine, votes); err != nil {
		return err
	}
	if mine == r.currentVote() { // a fetch may have ended since this rank voted
		return nil
	} else if mine != r.statusLocked().Vote {
		return invalid("this rank has voted for a version that it does not have")
	}
	h := r.fetch.to
	r.withdraw(r.current)
	r.current = nil
	if r.inPlace {
		for i, to := range r.tensors.regions {
			if err := move(to.data, r.staging.regions[i].data); err != nil {
				return fmt.Errorf("tensor %q cannot be written, so the tensors hold parts of two versions: %w", r.layout.Slices[i].Name, err)
			}
		}
		h.change(func() { h.memory = r.tensors })
	} else {
		r.tensors.free()
		r.tensors, r.staging = r.staging, nil
	}
	r.current, r.layout, r.fetch = h, h.pieces.Layout, nil
	r.setState(h, rollout.Current)
	return nil
}

// Slices returns those of this worker, which must not be changed.
func (r *Receiver) Slices() []rollout.Slice {
	r.calls.Lock()
	defer r.calls.Unlock()
	return cmp.Or(r.layout, r.found, new(rollout.Layout)).Slices
}

// Read copies a slice of the current version to host or GPU memory.
func (r *Receiver) Read(slice int, to []byte) error {
	r.calls.Lock()
	defer r.calls.Unlock()
	if r.current == nil || slice < 0 || slice >= len(r.layout.Slices) {
		return invalid("there is no current version, or it has no tensor %d", slice)
	} else if err := checkSize(&r.layout.Slices[slice], to); err != nil {
		return err
	}
	return move(to, r.tensors.regions[slice].data)
}

// Close stops fetching and serving. When it returns, the tensors are not touched any more.
func (r *Receiver) Close() {
	r.cancel()
	r.calls.Lock()
	defer r.calls.Unlock()
	r.close()
	r.staging.free()
	r.tensors.free()
	r.current, r.fetch = nil, nil
}
