package master

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/internal/catalog"
	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
)

const (
	idleTick = 100 * time.Millisecond
	busyTick = 2 * time.Millisecond
	// maxStep is the most that the catalog's clock advances at once, so that a master that was suspended does not expire all its clients.
	maxStep = 3 * idleTick
	// confirmTime is how long a round waits for an owner to confirm removals before it writes tombstones instead.
	confirmTime = 250 * time.Millisecond
	// hungTime is how long a write of the journal may take before the status shows it.
	hungTime = 3 * time.Second
	// stopTime is how long a stopping master waits for its last writes to the journal.
	stopTime = 5 * time.Second
	// prepareTime limits each wait of prepareStop: one for the journal, and one for the owners.
	prepareTime = time.Second
)

var errStopped = fmt.Errorf("%w: it no longer leads", protocol.ErrUnavailable)

// leader drives a catalog for one term of leadership, and supplies its clock, connections and journal. All access to the catalog goes
// through the method with, which holds mu. One such call is a turn.
type leader struct {
	cfg     *Config
	journal journal.Journal
	channel *peernet.Channel
	address string
	ctx     context.Context
	cancel  context.CancelFunc
	// journalCtx ends up to stopTime after ctx, because the journal allows no further write after a cancelled one.
	journalCtx    context.Context
	cancelJournal context.CancelFunc
	running       sync.WaitGroup
	due           chan struct{}              // signals settle that a round is due
	writes        chan []journal.Change      // passes changes from settle to write; at most one write is in progress
	spaceWaitLock chan struct{}              // a lock, held by the put for which space is being freed
	served        atomic.Pointer[connection] // the connection that sent the latest request

	contendedPuts atomic.Int32 // the number of puts that wait for a commit

	refusals     refusals
	writingSince atomic.Int64 // the host.Nanotime at which the journal write in progress began, or 0

	mu            sync.Mutex
	catalog       *catalog.Catalog // nil after close
	now           time.Duration
	clockReadAt   int64         // the host.Nanotime at which the field now was last advanced
	changed       chan struct{} // closed by broadcast; nil while no goroutine waits in until
	freeingForPut bool          // space is being freed for a waiting put, and other puts must not take it
	stopping      bool          // prepareStop has begun, and puts are refused
	problem       error         // the error of the last journal write

	activeUntil time.Duration // until this time, scans pause to make way for the calls of clients
}

func newLeader(ctx context.Context, cfg *Config, e *peernet.Endpoint, channel peernet.ChannelConfig, j journal.Journal) (*leader, error) {
	records, err := j.Load(ctx)
	if err != nil {
		return nil, err
	}
	state, err := ledger.Load(records)
	if err != nil {
		return nil, fmt.Errorf("cannot read the pool's state in %s: %w", cfg.place(), err)
	}
	for tenant, bytes := range cfg.Quotas {
		state.SetQuota(tenant, bytes)
	}
	if err := j.Apply(ctx, state.Changes()); err != nil {
		return nil, err
	}
	l := &leader{
		cfg: cfg, journal: j, address: e.Address().TCP[0], due: make(chan struct{}, 1), spaceWaitLock: make(chan struct{}, 1),
		writes:  make(chan []journal.Change, 1),
		catalog: catalog.New(cfg.policy(channel.UsesTLS()), state, fork.Rand.Uint64()), clockReadAt: host.Nanotime(),
	}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	channel.Name = "the store's master"
	channel.Streams = map[peernet.Kind]func(*peernet.Stream){protocol.StreamCalls: l.serveCalls, protocol.StreamOwner: l.serveOwner}
	if l.channel, err = e.OpenChannel(protocol.WithLease(channel, j.Lease())); err != nil {
		l.cancel()
		l.catalog.Close()
		return nil, err
	}
	l.journalCtx, l.cancelJournal = context.WithCancel(context.Background())
	for _, loop := range []func(){l.tick, l.settle, l.write} {
		l.running.Go(func() {
			defer bug.Caught()
			loop()
		})
	}
	return l, nil
}

// prepareStop refuses further puts, and lets the owners save all replacements. Without a master, an owner may save a replacement only once
// the journal has it and the owner has been told so. A put waits for neither.
func (l *leader) prepareStop() {
	var round uint64
	_ = l.with(func(c *catalog.Catalog) { l.stopping, round = true, c.Rounds.Next() })
	_ = l.awaitRound(l.ctx, time.Now().Add(prepareTime), round)
	_ = l.with(func(c *catalog.Catalog) { round = c.Owners.PrepareStop() })
	_ = l.awaitRound(l.ctx, time.Now().Add(prepareTime), round)
}

func (l *leader) close() error {
	l.prepareStop()
	l.cancel()
	_ = l.channel.Close()
	defer l.cancelJournal()
	limit := time.AfterFunc(stopTime, l.cancelJournal)
	l.running.Wait()
	limit.Stop()
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := l.recordKeys(); err != nil {
		l.cfg.Log.Warn("the store's master could not record the keys of its segments; the next one starts as after a crash", "reason", err)
	}
	l.catalog.Close()
	l.catalog = nil
	return l.journal.Close()
}

// recordKeys makes the last journal write of a stopped leader, which records the keys that each segment holds. The caller holds l.mu, and
// does not use the catalog afterwards.
func (l *leader) recordKeys() error {
	if l.cfg.place() == "" || !l.journal.Valid() || l.catalog.Owners.Stale() != nil {
		return nil
	}
	if err := l.journalCtx.Err(); err != nil {
		return fmt.Errorf("a write to %s has not ended: %w", l.cfg.place(), err)
	}
	select {
	case changes := <-l.writes:
		l.catalog.Rounds.Written(changes, errStopped)
	default:
	}
	changes := l.catalog.LastChanges()
	ctx, cancel := context.WithTimeout(l.journalCtx, stopTime)
	defer cancel()
	return l.journal.Apply(ctx, changes)
}

// with calls fn with the catalog locked, and then sends the owners the commands that fn has queued. Once the leader has stopped, it returns
// errStopped without calling fn.
func (l *leader) with(fn func(c *catalog.Catalog)) error {
	var buffer [4]catalog.Sink
	sinks, err := l.locked(fn, buffer[:0])
	for _, s := range sinks {
		s.Flush()
	}
	return err
}

func (l *leader) locked(fn func(c *catalog.Catalog), sinks []catalog.Sink) ([]catalog.Sink, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	c := l.catalog
	if l.ctx.Err() != nil || !l.journal.Valid() {
		return nil, errStopped
	}
	read := host.Nanotime()
	l.now, l.clockReadAt = l.now+min(max(time.Duration(read-l.clockReadAt), 1), maxStep), read
	c.Advance(l.now)
	fn(c)
	if c.Rounds.Due() {
		select {
		case l.due <- struct{}{}:
		default:
		}
	}
	return c.Flush(sinks), nil
}

// broadcast wakes all goroutines that wait in until. The caller holds l.mu.
func (l *leader) broadcast() {
	if l.changed != nil {
		close(l.changed)
		l.changed = nil
	}
}

// until calls done with the catalog locked, at once and after every broadcast, until done returns true. It reports whether that happened
// before the deadline.
func (l *leader) until(ctx context.Context, deadline time.Time, done func(c *catalog.Catalog) bool) (bool, error) {
	var timer *time.Timer
	for {
		var changed chan struct{}
		err := l.with(func(c *catalog.Catalog) {
			if !done(c) {
				if l.changed == nil {
					l.changed = make(chan struct{})
				}
				changed = l.changed
			}
		})
		if err != nil || changed == nil {
			return err == nil, err
		}
		if timer == nil {
			timer = time.NewTimer(time.Until(deadline))
		}
		select {
		case <-changed:
		case <-timer.C:
			return false, nil
		case <-ctx.Done():
			return false, nil
		case <-l.ctx.Done():
		}
	}
}

// whenReady waits for the recovery to end, and then calls fn with the catalog locked.
func (l *leader) whenReady(ctx context.Context, deadline time.Time, fn func(c *catalog.Catalog)) error {
	var stale error
	ready, err := l.until(ctx, deadline, func(c *catalog.Catalog) bool {
		if c.Owners.Recovering() {
			stale = c.Owners.Stale()
			return stale != nil
		}
		fn(c)
		return true
	})
	if err == nil && !ready {
		return fmt.Errorf("%w: it has just started, and is waiting for the owners' reports", protocol.ErrUnavailable)
	}
	return cmp.Or(err, stale)
}

// awaitRound waits until a round is final. It returns at once if round is 0.
func (l *leader) awaitRound(ctx context.Context, deadline time.Time, round uint64) error {
	if round == 0 {
		return nil
	}
	var problem error
	settled, err := l.until(ctx, deadline, func(c *catalog.Catalog) bool {
		problem = l.problem
		return c.Rounds.Final(round)
	})
	switch {
	case err != nil || settled:
		return err
	case problem != nil:
		return fmt.Errorf("%w: %w", protocol.ErrUnavailable, problem)
	}
	return fmt.Errorf("%w: it has not recorded the change in time; check its state directory or etcd", protocol.ErrUnavailable)
}

func (l *leader) tick() {
	p, reports := prober{leader: l}, reporter{log: l.cfg.Log}
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
		case <-l.ctx.Done():
			return
		}
		period := idleTick
		_ = l.with(func(c *catalog.Catalog) {
			if c.Tick() || l.changed != nil {
				period = busyTick
			}
			p.watch(c.Owners.Away())
			reports.read(c, l.now)
			l.broadcast()
		})
		reports.write()
		timer.Reset(period)
	}
}

// settle runs the catalog's rounds, one after the other, until the leader stops.
func (l *leader) settle() {
	confirmed := func(c *catalog.Catalog) bool { return c.Rounds.Confirmed() }
	for {
		select {
		case <-l.due:
		case <-l.ctx.Done():
			return
		}
		due := false
		_ = l.with(func(c *catalog.Catalog) {
			due = c.Rounds.Due()
			if due {
				c.Rounds.Begin()
			}
		})
		if !due {
			continue
		}
		deadline := time.Now().Add(confirmTime)
		_, _ = l.until(l.ctx, deadline, confirmed)
		_ = l.with(func(c *catalog.Catalog) { c.Rounds.DropReplaced() })
		_, _ = l.until(l.ctx, deadline, confirmed)
		_ = l.with(func(c *catalog.Catalog) {
			if changes := c.Rounds.End(); len(changes) > 0 {
				l.writes <- changes
			}
			l.broadcast()
		})
	}
}

// stateError returns the reason why the journal cannot be written, or "" if it can. The caller holds l.mu.
func (l *leader) stateError() string {
	if l.problem != nil {
		return l.problem.Error()
	}
	if since := l.writingSince.Load(); since != 0 && time.Duration(host.Nanotime()-since) > hungTime {
		return fmt.Sprintf("a write to %s has not ended for more than %v", l.cfg.place(), hungTime)
	}
	return ""
}

// write writes the changes of the rounds to the journal.
func (l *leader) write() {
	for failing := false; ; {
		var changes []journal.Change
		select {
		case changes = <-l.writes:
		case <-l.ctx.Done():
			return
		}
		if l.journalCtx.Err() != nil {
			return
		}
		l.writingSince.Store(host.Nanotime())
		err := l.journal.Apply(l.journalCtx, changes)
		l.writingSince.Store(0)
		switch {
		case l.ctx.Err() != nil:
		case err != nil && !failing:
			l.cfg.Log.Error("the store's master cannot write its state; mounts, and changes that an absent owner must learn of, wait for it", "reason", err)
		case err == nil && failing:
			l.cfg.Log.Warn("the store's master can write its state again")
		}
		failing = err != nil
		if failing {
			select {
			case <-time.After(idleTick):
			case <-l.ctx.Done():
			}
		}
		stopped := l.with(func(c *catalog.Catalog) {
			c.Rounds.Written(changes, err)
			l.problem = err
			l.broadcast()
		})
		if stopped != nil { // recordKeys must repeat a write that has failed
			l.mu.Lock()
			l.catalog.Rounds.Written(changes, err)
			l.mu.Unlock()
		}
	}
}
