package elastic

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/weights/verified"
	"github.com/serry-project/serry/transfer"
)

const (
	// holderPatience is how long a holder may send nothing before a fetch from it fails.
	holderPatience = 10 * time.Second
	// retryAfter is how long a rank waits before it reports a failed fetch. The report makes all ranks plan again, so this limits how often
	// they do.
	retryAfter = time.Second
)

// worker carries out one plan on its own goroutine: it computes this rank's target, and fetches the experts that are missing. At most
// one worker runs at a time. mu guards the fields below it, which the Manager reads.
type worker struct {
	store       *store
	log         *slog.Logger
	roster      roster
	checksums   checksums
	rank        int
	limiter     *rate.Limiter
	loadTimeout time.Duration
	avoid       map[int]bool                   // ranks from which a fetch has failed
	keys        map[int]map[int][]transfer.Key // the directories that have been read, by rank

	stop context.CancelFunc
	done chan struct{}

	mu               sync.Mutex
	progress         progress
	target           []int
	fetched, planned int64
	source           *source // the source of the copy in progress, or nil
}

// start runs a plan in a new worker. The previous worker must have been told to stop, and the new one waits until it has.
func (m *Manager) start(p *proposal, plan func() ([]int, error)) *worker {
	ctx, cancel := context.WithCancel(context.Background())
	burst := max(verified.ChunkBytes, int(m.cfg.BytesPerSecond/100))
	w := &worker{
		store: m.store, log: m.cfg.Log, roster: p.roster, checksums: m.last.checksums, rank: m.group.Rank(),
		limiter: rate.NewLimiter(rate.Limit(m.cfg.BytesPerSecond), burst), loadTimeout: m.group.Options().Timeout,
		avoid: map[int]bool{}, keys: map[int]map[int][]transfer.Key{},
		stop: cancel, done: make(chan struct{}), progress: loading,
	}
	previous := m.worker
	go func() {
		defer bug.Caught()
		defer close(w.done)
		if previous != nil {
			<-previous.done
		}
		outcome := w.run(ctx, w.plan(plan), p.stalled)
		if ctx.Err() == nil {
			w.update(func() { w.progress = outcome })
		}
	}()
	return w
}

// abandon stops the worker. If it was copying from a rank that is not in the new roster, abandon logs that.
func (w *worker) abandon(now roster) {
	if w == nil {
		return
	}
	w.update(func() {
		if s := w.source; s != nil && now[s.rank].id != w.roster[s.rank].id {
			w.discarded(s, errors.New("that rank was lost"))
		}
		w.source = nil
	})
	w.stop()
}

func (w *worker) discarded(s *source, cause error) error {
	err := fmt.Errorf("cannot copy the weights of %s from rank %d: %w", w.store.name(s.index), s.rank, cause)
	w.log.Warn("discarding an incomplete copy", "error", err)
	return err
}

// state returns the worker's progress, and the bytes that it has fetched and planned. A nil worker means that there is no plan.
func (w *worker) state() (_ progress, fetched, planned int64) {
	if w == nil {
		return idle, 0, 0
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.progress, w.fetched, w.planned
}

// goal returns this rank's target, or nil if it has not been computed yet.
func (w *worker) goal() []int {
	if w == nil {
		return nil
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.target
}

func (w *worker) update(change func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	change()
}

// needs lists the experts of its target that a rank lacks, by the roster.
type needs struct {
	missing []int // no rank holds these
	copies  []int // those with the fewest replicas on ranks that stay come first
}

// plan computes the target, and returns what this rank lacks of it.
func (w *worker) plan(compute func() ([]int, error)) (n needs) {
	target, err := compute()
	if err != nil { // planning fails on all ranks alike, so all keep the experts that they have
		target = w.roster[w.rank].replicas
	}
	if err != nil && w.roster.totalSlots() >= w.roster[w.rank].experts { // Sync reports the lack of room
		w.log.Warn("cannot place the experts on the remaining ranks", "error", err)
	}
	planned, staying := int64(0), map[int]int{}
	for _, index := range slices.DeleteFunc(slices.Clone(target), w.roster[w.rank].holds) {
		sources := w.sources(index)
		if len(sources) == 0 {
			n.missing = append(n.missing, index)
			continue
		}
		n.copies, planned = append(n.copies, index), planned+int64(w.checksums[index].size)
		staying[index] = len(slices.DeleteFunc(sources, func(s source) bool { return w.roster[s.rank].leaving }))
	}
	slices.SortStableFunc(n.copies, func(a, b int) int { return staying[a] - staying[b] })
	w.update(func() { w.target, w.planned = target, planned })
	return n
}

// run obtains experts, and returns the outcome. Missing experts come first, and are tried again between the copies.
// The worker pauses for slots unless the last such pause has brought nothing.
func (w *worker) run(ctx context.Context, n needs, stalled bool) progress {
	var tried time.Time
	copied, loaded := ready, ready
	for ctx.Err() == nil {
		if len(n.missing) > 0 && time.Since(tried) >= retryAfter {
			var noSlot bool
			loaded, noSlot = w.obtainAll(ctx, n.missing, ready)
			if loaded == failed {
				w.store.loadFailed.Store(true)
			}
			if noSlot && !stalled || slices.ContainsFunc(n.missing, w.store.has) {
				return paused
			}
			tried = time.Now()
		}
		w.update(func() { w.progress = copying })
		if len(n.copies) == 0 {
			break
		}
		copied, _ = w.obtainAll(ctx, n.copies[:1], copied)
		n.copies = n.copies[1:]
	}
	outcome := max(copied, loaded)
	if outcome == failed {
		select {
		case <-time.After(retryAfter):
		case <-ctx.Done():
		}
	}
	return outcome
}

// obtainAll returns the worse of its outcome and an earlier one. It logs only the first failure.
func (w *worker) obtainAll(ctx context.Context, list []int, outcome progress) (_ progress, noSlot bool) {
	for _, index := range list {
		switch err := w.obtain(ctx, index); {
		case ctx.Err() != nil:
			return outcome, false
		case errors.Is(err, errNoSlot) || errors.Is(err, errNoStorage) && len(w.sources(index)) == 0:
			outcome, noSlot = max(outcome, full), noSlot || errors.Is(err, errNoSlot)
		case err != nil && outcome != failed:
			w.log.Warn("cannot fetch an expert; trying again soon", "error", err)
			outcome = failed
		}
	}
	return outcome, noSlot
}

// source is a replica on another rank.
type source struct {
	rank, index int
}

// sources lists the other ranks' replicas of an expert. Those on this host come first. The order of the others depends on the rank, so that
// not all ranks read from the same source.
func (w *worker) sources(index int) (list []source) {
	n := len(w.roster)
	for i := range n {
		rank := (w.rank + index + i) % n
		if w.roster[rank].holds(index) && rank != w.rank {
			list = append(list, source{rank, index})
		}
	}
	cost := func(s source) int {
		switch {
		case w.avoid[s.rank]:
			return 2
		case w.roster[s.rank].host != w.roster[w.rank].host:
			return 1
		}
		return 0
	}
	slices.SortStableFunc(list, func(a, b source) int { return cmp.Compare(cost(a), cost(b)) })
	return list
}

// obtain adds an expert to the store, from a peer or else from storage.
func (w *worker) obtain(ctx context.Context, index int) (err error) {
	if w.store.has(index) { // the previous worker got it after the roster was gathered
		return nil
	}
	for _, s := range w.sources(index) {
		w.update(func() { w.source = &s })
		copied, failure := w.fetch(ctx, s)
		w.update(func() { w.source = nil })
		if failure == nil {
			return w.store.add(index, copied, w.checksums[index].sum)
		} else if ctx.Err() != nil || errors.Is(failure, errNoSlot) {
			return failure
		}
		w.avoid[s.rank], err = true, errors.Join(err, w.discarded(&s, failure))
	}
	loaded, sum, failure := w.load(ctx, index)
	if failure != nil {
		return errors.Join(err, failure)
	}
	w.store.loaded.Add(1)
	return w.store.add(index, loaded, sum)
}

// load reads an expert from storage, and verifies that it has the weights that the group serves.
func (w *worker) load(ctx context.Context, index int) (_ memory, sum uint32, err error) {
	want, name := w.checksums[index], w.store.name(index)
	if want.state == outdated && w.roster[w.rank].canLoad {
		witness := w.checksums.witness(index/w.store.cfg.Experts, w.store.cfg.Experts)
		if witness < 0 {
			return memory{}, 0, fmt.Errorf("%s was lost during a rewrite, and no other expert shows whether the storage "+
				"has the new version; start a rank that brings it", name)
		}
		loaded, _, err := w.load(ctx, witness)
		if err != nil {
			return memory{}, 0, err
		}
		w.store.free(witness, loaded)
	}
	loaded, err := w.store.loadWithin(ctx, index, w.loadTimeout)
	if err != nil {
		return memory{}, 0, err
	}
	sum, err = loaded.checksum()
	if err == nil && want.state >= current && !want.matches(loaded.size(), sum) {
		err = fmt.Errorf("%s in storage differs from the weights that the group has served; "+
			"store the present version of the model", name)
	}
	if err != nil {
		w.store.free(index, loaded)
		return memory{}, 0, err
	}
	return loaded, sum, nil
}

// fetch copies a replica, and verifies it against the checksum that it had when it was loaded.
func (w *worker) fetch(ctx context.Context, s source) (_ memory, err error) {
	connecting, cancel := context.WithTimeout(ctx, holderPatience)
	defer cancel()
	peer, err := w.store.engine.Connect(connecting, w.roster[s.rank].engine)
	if err != nil {
		return memory{}, err
	}
	if w.keys[s.rank] == nil {
		if w.keys[s.rank], err = w.roster[s.rank].directory.read(ctx, peer); err != nil {
			return memory{}, err
		}
	}
	keys, want := w.keys[s.rank][s.index], w.checksums[s.index]
	to, err := w.store.alloc(ctx, s.index, want.size)
	if err != nil {
		return memory{}, err
	}
	if len(to.parts) != len(keys) || to.size() != want.size {
		err = fmt.Errorf("it has %d bytes in %d arrays there, but %d in %d here", want.size, len(keys), to.size(), len(to.parts))
	}
	fetched := 0
	if err == nil {
		requests := make([]transfer.Request, len(to.parts))
		for i, part := range to.parts {
			requests[i] = transfer.Request{Key: keys[i], Local: part}
		}
		err = verified.Read(ctx, peer, requests, want.sum, verified.Options{Patience: holderPatience, Before: func(bytes int) error {
			err := w.limiter.WaitN(ctx, bytes)
			fetched += bytes
			w.update(func() { w.fetched += int64(bytes) })
			return err
		}})
	}
	if err != nil {
		w.update(func() { w.fetched -= int64(fetched) })
		w.store.free(s.index, to)
		return memory{}, err
	}
	return to, nil
}
