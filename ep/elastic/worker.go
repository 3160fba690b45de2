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
	chunkTimeout = 10 * time.Second
	// retryAfter is how long a rank waits before it reports a failed fetch. The report makes all ranks plan again, so this limits how often
	// they do.
	retryAfter = time.Second
)

// worker carries out one plan on its own goroutine: it computes this rank's target, and fetches the experts that are missing. At most
// one worker runs at a time. mu guards the fields below it, which the Manager reads.
type worker struct {
	store   *store
	log     *slog.Logger
	roster  roster
	rank    int
	limiter *rate.Limiter
	avoid   map[int]bool // ranks from which a fetch has failed

	stop context.CancelFunc
	done chan struct{}

	mu               sync.Mutex
	progress         progress
	target           []int
	fetched, planned int64
	copying          *source // the source of the copy in progress, or nil
}

// start runs a plan in a new worker. The previous worker must have been told to stop, and the new one waits until it has. If urgent is set,
// the worker obtains only the experts that no rank holds.
func (m *Manager) start(previous *worker, r roster, plan func() ([]int, error), urgent bool) *worker {
	ctx, cancel := context.WithCancel(context.Background())
	burst := max(verified.ChunkBytes, int(m.cfg.BytesPerSecond/100))
	w := &worker{
		store: m.store, log: m.cfg.Log, roster: r, rank: m.group.Rank(), limiter: rate.NewLimiter(rate.Limit(m.cfg.BytesPerSecond), burst),
		avoid: map[int]bool{}, stop: cancel, done: make(chan struct{}), progress: working,
	}
	go func() {
		defer bug.Caught()
		defer close(w.done)
		if previous != nil {
			<-previous.done
		}
		w.run(ctx, plan, urgent)
	}()
	return w
}

// abandon stops the worker. If it was copying from a rank that is not in the new roster, abandon logs that.
func (w *worker) abandon(now roster) {
	w.update(func() {
		if s := w.copying; s != nil && now[s.rank].id != w.roster[s.rank].id {
			w.discarded(s, errors.New("that rank was lost"))
		}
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

func (w *worker) run(ctx context.Context, plan func() ([]int, error), urgent bool) {
	target, err := plan()
	if err != nil { // planning fails on all ranks alike, so all keep the experts that they have
		w.log.Warn("cannot place the experts on the remaining ranks", "error", err)
		for _, r := range w.roster[w.rank].replicas {
			target = append(target, r.index)
		}
	}
	missing := slices.DeleteFunc(slices.Clone(target), w.store.has)
	wanted := len(missing)
	if urgent {
		missing = slices.DeleteFunc(missing, func(index int) bool { return len(w.sources(index)) > 0 })
	}
	planned := int64(0)
	for _, index := range missing {
		if sources := w.sources(index); len(sources) > 0 {
			planned += int64(sources[0].size)
		}
	}
	w.update(func() { w.target, w.planned = target, planned })
	outcome := ready
	for _, index := range missing {
		switch err := w.obtain(ctx, index); {
		case ctx.Err() != nil:
			return
		case errors.Is(err, errNoSlot) || errors.Is(err, errNoStorage) && len(w.sources(index)) == 0:
			outcome = max(outcome, full)
		case err != nil && outcome != failed:
			w.log.Warn("cannot fetch an expert; trying again soon", "error", err)
			outcome = failed
		}
	}
	if outcome == failed {
		select {
		case <-time.After(retryAfter):
		case <-ctx.Done():
		}
	} else if len(missing) < wanted {
		outcome = failed
	}
	w.update(func() { w.progress = outcome })
}

// source is a replica on another rank.
type source struct {
	rank int
	replica
}

// sources lists the other ranks' replicas of an expert. Those on this host come first. The order of the others depends on the rank, so that
// not all ranks read from the same source.
func (w *worker) sources(index int) (list []source) {
	n := len(w.roster)
	for i := range n {
		rank := (w.rank + index + i) % n
		if r, ok := w.roster[rank].replica(index); ok && rank != w.rank {
			list = append(list, source{rank, r})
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
	sources := w.sources(index)
	for _, s := range sources {
		w.update(func() { w.copying = &s })
		copied, failure := w.fetch(ctx, s)
		w.update(func() { w.copying = nil })
		if failure == nil {
			return w.store.add(index, copied, s.checksum)
		} else if ctx.Err() != nil || errors.Is(failure, errNoSlot) {
			return failure
		}
		w.avoid[s.rank], err = true, errors.Join(err, w.discarded(&s, failure))
	}
	loaded, failure := w.store.load(ctx, index)
	if failure != nil {
		return errors.Join(err, failure)
	}
	checksum := loaded.checksum()
	if len(sources) > 0 && (checksum != sources[0].checksum || loaded.size() != sources[0].size) {
		w.store.free(index, loaded)
		return errors.Join(err, fmt.Errorf("%s in storage differs from that of rank %d", w.store.name(index), sources[0].rank))
	}
	return w.store.add(index, loaded, checksum)
}

// fetch copies a replica, and verifies it against the checksum that it had when it was loaded.
func (w *worker) fetch(ctx context.Context, s source) (_ memory, err error) {
	connecting, cancel := context.WithTimeout(ctx, chunkTimeout)
	defer cancel()
	peer, err := w.store.engine.Connect(connecting, w.roster[s.rank].engine)
	if err != nil {
		return memory{}, err
	}
	to, err := w.store.alloc(ctx, s.index, s.size)
	if err != nil {
		return memory{}, err
	}
	if len(to.parts) != len(s.keys) || to.size() != s.size {
		err = fmt.Errorf("it has %d bytes in %d arrays there, but %d in %d here", s.size, len(s.keys), to.size(), len(to.parts))
	}
	fetched := 0
	if err == nil {
		requests := make([]transfer.Request, len(to.parts))
		for i, part := range to.parts {
			requests[i] = transfer.Request{Key: s.keys[i], Local: part}
		}
		err = verified.Read(ctx, peer, requests, s.checksum, verified.Options{Timeout: chunkTimeout, Unregistered: true, Before: func(bytes int) error {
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
