package weights

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/transfer"
)

// Receiver is one worker. It fetches a version into a staging copy in the background, and changes its tensors only in Switch. calls
// serializes its methods, and guards the fields below it.
type Receiver struct {
	*node
	warned uint64 // the last version for which the mixed runs warning was logged; guarded by calls

	calls    sync.Mutex
	follower rollout.Follower
	layout   *rollout.Layout // nil until a receiver without tensors selects slices or has a version
	subset   bool            // the program has chosen the slices, so a version may have other tensors too
	found    *rollout.Layout // the layout that the last successful search found
	model    *model          // the program's tensors; nil if the receiver keeps the current version itself
	tensors  *memory         // the memory that holds the current version
	staging  *memory
	current  *holding
	fetch    *fetch // the latest fetch, until Switch makes its version current
	switched *fetch // the current version's fetch, while the staging copy still holds its data
}

// choice is a version that a worker can fetch, with the layout in which it will keep it.
type choice struct {
	rollout.Version
	layout, manifest *rollout.Layout
}

// NewReceiver returns a worker whose slices are in the program's host or GPU memory. The program must not write to that memory.
//
// If list is empty, the worker keeps the tensors in its own memory: all tensors of its first version, or those given to Select. That suits
// a program that copies them out with Read, to repack them.
func NewReceiver(cfg Config, list []rollout.Slice, data [][]byte) (r *Receiver, err error) {
	r = &Receiver{follower: rollout.Follower{HasJob: cfg.Job != ""}, subset: len(list) > 0}
	r.node, err = newNode(cfg, nil)
	if err != nil || len(list) == 0 {
		return r, err
	}
	if r.layout, err = newLayout(list); err != nil {
		return nil, err
	}
	if r.model, err = newModel(r.layout, data); err != nil {
		return nil, err
	}
	r.tensors = &r.model.memory
	return r, nil
}

// Rebind tells the receiver that the program's tensors have moved to data or, if data is nil, that they have no memory. The worker then has
// no current version until its next Switch.
func (r *Receiver) Rebind(data [][]byte) error {
	r.calls.Lock()
	defer r.calls.Unlock()
	if r.ctx.Err() != nil {
		return transfer.ErrClosed
	} else if r.model == nil {
		return invalid("a receiver that was made without tensors cannot get any")
	}
	m, err := newModel(r.layout, data)
	if err != nil {
		return err
	}
	r.unload()
	r.model, r.tensors = m, &m.memory // a running fetch may still read the old tensors, but it verifies that data
	return nil
}

// unload records that the program's tensors have lost the current version. If the staging copy still has it, it is staged again.
func (r *Receiver) unload() {
	if r.switched != nil {
		r.fetch, r.switched = r.switched, nil
	} else {
		r.withdraw(r.current)
	}
	r.current = nil
}

// Fetch finds the version with this number, or the current one if number is 0, starts to fetch it, and returns its number. It discards any
// other version that is staged or being fetched, except that with number 0 a running fetch from the same run continues. ctx bounds the
// search, and timeout bounds the whole fetch.
//
// If there is no new version, Fetch checks that the program's tensors still hold the current one, and fetches it again if they do not. With
// number 0, which programs use for polling, it checks only a sample of each tensor. Otherwise it checks all of their bytes.
func (r *Receiver) Fetch(ctx context.Context, number uint64, timeout time.Duration) (uint64, error) {
	r.calls.Lock()
	defer r.calls.Unlock()
	deadline := time.Now().Add(timeout)
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	c, err := r.find(ctx, number)
	if r.model != nil && r.current != nil && (err != nil || r.current.vote == c.Vote()) && !r.model.holds(r.current, number != 0) {
		r.unload()
		c, err = r.find(ctx, number)
	}
	if err != nil {
		return 0, err
	}
	if f := r.fetch; f != nil && f.failure() == nil && (f.to.vote == c.Vote() || number == 0 && !f.ended() && f.to.Version.Started == c.Started) {
		return f.to.Version.Number, nil
	}
	r.discard()
	if r.current != nil && r.current.vote == c.Vote() {
		return c.Number, nil
	}
	return c.Number, r.start(ctx, c, deadline)
}

// start begins a fetch. The staging copy is reused for it, so from then on the current version is served from the tensors.
func (r *Receiver) start(ctx context.Context, c choice, deadline time.Time) (err error) {
	f := &fetch{node: r.node}
	old := r.current
	if old != nil {
		f.base, r.switched = r.tensors, nil
		old.change(func() {
			old.memory = r.tensors
			clear(old.changes) // free them, so that only one version's changes are in memory
		})
	}
	if r.staging == nil || r.staging.layoutID != c.layout.ID {
		r.staging.free()
		if r.staging, err = allocate(r.Engine, c.layout); err != nil {
			return err
		}
	}
	f.to, f.staging = newHolding(cut(c.layout), r.staging), r.staging
	f.to.Version, f.to.vote, f.to.Ticket, f.to.manifest, f.to.ManifestID = c.Version, c.Vote(), 1, c.manifest, c.manifest.ID
	if old != nil {
		f.to.Base = old.Version.Number
	}
	for _, h := range r.holders() {
		if h.Version.Within(c.Version) {
			f.to.Ticket = max(f.to.Ticket, h.Ticket+1)
		}
	}
	f.model = r.model
	r.offer(f.to)
	// Announce the fetch. The trainer then keeps the version, and two workers that start at the same time learn of each other.
	r.survey(ctx, 0)
	r.fetch = f
	f.start(deadline)
	return nil
}

// Find searches for a version as Fetch does, but does not fetch it. For a receiver without slices, Slices then returns the published
// tensors.
func (r *Receiver) Find(ctx context.Context, number uint64) (uint64, error) {
	r.calls.Lock()
	defer r.calls.Unlock()
	c, err := r.find(ctx, number)
	return c.Number, err
}

// Select sets the slices to keep, for a receiver that was created without any and has no version yet. An empty list means all tensors.
func (r *Receiver) Select(list []rollout.Slice) (err error) {
	r.calls.Lock()
	defer r.calls.Unlock()
	if r.model != nil || r.current != nil {
		return invalid("only a receiver without tensors and without a version can select slices")
	}
	r.discard()
	r.layout, r.subset = nil, len(list) > 0
	if r.subset {
		r.layout, err = newLayout(list)
	}
	return err
}

func (r *Receiver) find(ctx context.Context, number uint64) (choice, error) {
	r.survey(ctx, 0)
	c, err := r.choose(ctx, number)
	if errors.Is(err, ErrNoHolder) {
		r.survey(ctx, 1)
		c, err = r.choose(ctx, number)
	}
	if mixed, runs := rollout.MixedRuns(r.statuses()); mixed != 0 && mixed != r.warned {
		r.warned = mixed
		slog.Warn("ignoring a version of the weights, because the trainer's ranks differ in run; give all of them the same", "version", mixed, "runs", runs)
	}
	switch {
	case r.ctx.Err() != nil:
		err = transfer.ErrClosed
	case errors.Is(err, ErrNoHolder) && ctx.Err() != nil:
		err = fmt.Errorf("%w while looking for a holder (%s)", transfer.ErrTimeout, r.describePeers(number))
	case errors.Is(err, ErrNoHolder):
		err = fmt.Errorf("%w (%s)", err, r.describePeers(number))
	case err == nil:
		r.found = c.layout
	}
	return c, err
}

// choose returns the best version for which the peers have all the data that this worker needs.
func (r *Receiver) choose(ctx context.Context, number uint64) (c choice, err error) {
	own := r.status(false).Holdings
	err = fmt.Errorf("%w version %d", ErrNoHolder, number)
	if number == 0 {
		err = fmt.Errorf("%w a whole version of the current run", ErrNoHolder)
	}
	for _, v := range r.follower.Candidates(number, own, r.statuses()) {
		c = choice{Version: v, layout: cmp.Or(r.layout, r.found)}
		if slices.ContainsFunc(own, func(h rollout.Holding) bool { return h.State != rollout.Fetching && h.Version.Within(v) }) {
			return c, nil
		}
		holders := slices.DeleteFunc(r.holdersOf(ctx, v), func(h rollout.Holder) bool { return h.State == rollout.Fetching })
		if len(holders) == 0 {
			continue
		}
		c.manifest, err = r.manifestOf(ctx, v, holders)
		if err == nil {
			c.layout, err = cmp.Or(r.layout, c.manifest).Fit(c.manifest, v.Number, !r.subset)
		}
		if err == nil {
			err = rollout.Check(c.layout, v.Number, holders)
		}
		if !errors.Is(err, ErrNoHolder) {
			break
		}
	}
	return c, err
}

// Discard drops the version that is staged or being fetched.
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
	r.fetch = nil
	if r.model == nil {
		r.staging.free()
		r.staging = nil
	}
}

// Wait waits for the fetch, and returns its error. If ctx ends first, it returns ctx.Err(), and the fetch continues.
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
	Current, Staged uint64 // version numbers, or 0 for none
	// Vote is a hash that identifies the version that this rank would have after Switch.
	Vote     uint64
	Fetching bool
	// The progress of the last fetch: Done of Total bytes are verified. Received counts the bytes transferred, as full data or as deltas.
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

// Switch makes the staged version the current one. The ranks of an inference instance exchange their Status.Vote at the same step boundary,
// and each calls Switch with its own vote and all votes. Then either all ranks have the same version, or all get ErrDisagree and keep their
// old one. A lost rank's vote is 0.
func (r *Receiver) Switch(mine uint64, votes []uint64) error {
	r.calls.Lock()
	defer r.calls.Unlock()
	if r.ctx.Err() != nil {
		return transfer.ErrClosed
	} else if err := rollout.Agree(mine, votes); err != nil {
		return err
	}
	if mine == r.currentVote() { // the vote was for the current version, even if a fetch has ended since
		return nil
	} else if mine != r.statusLocked().Vote {
		return invalid("this rank has voted for a version that it does not have")
	}
	h := r.fetch.to
	if r.model != nil {
		if err := r.model.fits(r.staging); err != nil {
			return err
		}
	}
	r.withdraw(r.current)
	r.current = nil
	if r.model != nil {
		if err := r.model.load(r.staging); err != nil {
			return err
		}
		r.switched = r.fetch
	} else {
		r.tensors.free()
		r.tensors, r.staging = r.staging, nil
	}
	r.current, r.layout, r.fetch, r.follower.Started = h, h.pieces.Layout, nil, h.Version.Started
	r.setState(h, rollout.Current)
	return nil
}

// Slices returns this worker's slices. The caller must not modify them.
func (r *Receiver) Slices() []rollout.Slice {
	r.calls.Lock()
	defer r.calls.Unlock()
	return cmp.Or(r.layout, r.found, new(rollout.Layout)).Slices
}

// Run identifies the trainer run that published the current version: all versions of one run give the same number. It returns 0 if there is
// no current version.
func (r *Receiver) Run() uint64 {
	r.calls.Lock()
	defer r.calls.Unlock()
	if r.current == nil {
		return 0
	}
	return r.current.Version.Started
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
	if r.model == nil {
		r.tensors.free()
	}
	r.current, r.fetch, r.switched = nil, nil, nil
}
