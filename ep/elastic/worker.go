package elastic

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/serry-project/serry/ep/eplb"
	"github.com/serry-project/serry/internal/bug"
	"github.com/serry-project/serry/transfer"
)

const (
	// chunkBytes is read at once. It is small so that a fetch never holds a core for long.
	chunkBytes   = 512 << 10
	chunkTimeout = 10 * time.Second
	// retryAfter is how long a rank waits before it reports a failure, which makes all ranks plan again.
	retryAfter = time.Second
)

// worker carries out one plan in the background: it computes this rank's target, and fetches what is missing of it.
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
}

// start runs a plan once the previous worker, which has been stopped, has ended. With urgent, it obtains only experts that no rank holds.
func (m *Manager) start(previous *worker, r roster, layouts []eplb.Layout, tolerance float64, urgent bool) *worker {
	ctx, cancel := context.WithCancel(context.Background())
	burst := max(chunkBytes, int(m.cfg.BytesPerSecond/100))
	w := &worker{
		store: m.store, log: m.cfg.Log, roster: r, rank: m.group.Rank(), limiter: rate.NewLimiter(rate.Limit(m.cfg.BytesPerSecond), burst),
		avoid: map[int]bool{}, stop: cancel, done: make(chan struct{}), progress: working,
	}
	loads := m.loads
	go func() {
		defer bug.Caught()
		defer close(w.done)
		if previous != nil {
			<-previous.done
		}
		w.run(ctx, layouts, loads, tolerance, urgent)
	}()
	return w
}

// state may be called on nil, which stands for no plan.
func (w *worker) state() (_ progress, fetched, planned int64) {
	if w == nil {
		return idle, 0, 0
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.progress, w.fetched, w.planned
}

// goal returns the target, or nil if there is none yet.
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

func (w *worker) run(ctx context.Context, layouts []eplb.Layout, loads []int64, tolerance float64, urgent bool) {
	target, err := w.roster.targetOf(w.rank, layouts, loads, tolerance)
	if err != nil { // on all ranks alike, so all keep what they have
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
		if err := w.obtain(ctx, index); ctx.Err() != nil {
			return
		} else if err != nil && outcome == ready {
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

// sources lists the replicas of an expert: those on this host first, and otherwise in an order that spreads the ranks' reads.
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
		b, failure := w.fetch(ctx, s)
		if failure == nil {
			return w.store.add(index, b, s.checksum)
		} else if ctx.Err() != nil {
			return failure
		}
		failure = fmt.Errorf("%s from rank %d: %w", w.store.name(index), s.rank, failure)
		w.log.Info("a fetch has failed", "error", failure)
		w.avoid[s.rank], err = true, errors.Join(err, failure)
	}
	b, checksum, failure := w.store.load(ctx, index)
	if failure != nil {
		return errors.Join(err, failure)
	}
	if len(sources) > 0 && (checksum != sources[0].checksum || len(b) != sources[0].size) {
		w.store.free(b)
		return errors.Join(err, fmt.Errorf("%s in storage differs from that of rank %d", w.store.name(index), sources[0].rank))
	}
	return w.store.add(index, b, checksum)
}

// fetch copies a replica, and verifies it against the checksum that it had when it was loaded.
func (w *worker) fetch(ctx context.Context, s source) (_ []byte, err error) {
	connecting, cancel := context.WithTimeout(ctx, chunkTimeout)
	defer cancel()
	peer, err := w.store.engine.Connect(connecting, w.roster[s.rank].engine)
	if err != nil {
		return nil, err
	}
	b, err := w.store.alloc(s.size)
	if err != nil {
		return nil, err
	}
	at, checksum := 0, uint32(0)
	for at < len(b) && err == nil {
		chunk := b[at:min(at+chunkBytes, len(b))]
		if err = w.limiter.WaitN(ctx, len(chunk)); err == nil {
			request := transfer.Request{Op: transfer.Read, Key: s.key, Offset: uint64(at), Local: chunk}
			err = peer.Transfer(ctx, []transfer.Request{request}, transfer.BatchOptions{Timeout: chunkTimeout, UnregisteredLocal: true})
		}
		at, checksum = at+len(chunk), crc32.Update(checksum, castagnoli, chunk)
		w.update(func() { w.fetched += int64(len(chunk)) })
	}
	if err == nil && checksum != s.checksum {
		err = errors.New("the weights fail their checksum: they have changed since that rank loaded them")
	}
	if err != nil {
		w.update(func() { w.fetched -= int64(at) })
		w.store.free(b)
		return nil, err
	}
	return b, nil
}
