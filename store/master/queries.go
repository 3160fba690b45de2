package master

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/catalog"
	"github.com/serry-project/serry/store/internal/protocol"
)

// queryTime limits a query whose context has no deadline.
const queryTime = time.Hour

func deadlineOf(ctx context.Context) time.Time {
	if at, ok := ctx.Deadline(); ok {
		return at
	}
	return time.Now().Add(queryTime)
}

func (l *leader) overview() info.Pool {
	p := info.Pool{Role: "standby"}
	_ = l.with(func(c *catalog.Catalog) {
		p = c.Overview()
		p.StateError = l.stateError()
	})
	l.refusals.describe(&p)
	p.Address = l.address
	return p
}

// query runs a method whose arguments are a protocol.Query, for a client or an administrator. A long query calls advanced after each step
// that makes progress.
func (l *leader) query(ctx context.Context, tenant string, method protocol.Method, q *protocol.Query, advanced func()) (a protocol.Answer, err error) {
	tenant = cmp.Or(tenant, protocol.DefaultTenant)
	var problem error
	switch method {
	case protocol.Overview:
		a.Pool = l.overview()
	case protocol.Describe:
		err = l.with(func(c *catalog.Catalog) {
			a.Segment, problem = c.Owners.Describe(q.Segment)
			a.Responsive = c.Owners.Responsive(q.Segment)
		})
	case protocol.Suspect:
		err = l.with(func(c *catalog.Catalog) { c.Suspect(q.Segment, q.Piece) })
	case protocol.Stat:
		a.Objects, err = l.stat(ctx, tenant, q.Key)
	case protocol.List, protocol.RemoveMatching:
		var pattern *regexp.Regexp
		pattern, err = compile(q.Pattern)
		if err == nil && method == protocol.List {
			a.Objects, a.Cursor, err = l.list(ctx, tenant, pattern, q.Cursor)
		} else if err == nil {
			a.Count, err = l.wipe(ctx, tenant, pattern, q.KeepLeased, advanced)
		}
	case protocol.Replicate:
		err = l.replicate(ctx, tenant, q, advanced)
	case protocol.Drain:
		a.Evicted, err = l.drain(ctx, q, advanced)
	default:
		err = errMalformed
	}
	return a, cmp.Or(err, problem)
}

func compile(pattern string) (*regexp.Regexp, error) {
	if len(pattern) > protocol.MaxPattern {
		return nil, fmt.Errorf("%w: the pattern has %d bytes; want at most %d", protocol.ErrInvalid, len(pattern), protocol.MaxPattern)
	}
	re, err := regexp.Compile(pattern)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", protocol.ErrInvalid, err)
	}
	return re, nil
}

func (l *leader) stat(ctx context.Context, tenant, key string) ([]info.Object, error) {
	var x info.Object
	var round uint64
	var found bool
	err := l.whenReady(ctx, deadlineOf(ctx), func(c *catalog.Catalog) { x, round, found = c.Stat(tenant, []byte(key)) })
	if err == nil && !found {
		err = protocol.ErrNotFound
	}
	return []info.Object{x}, cmp.Or(err, l.awaitRound(ctx, deadlineOf(ctx), round))
}

const (
	// An answer to List ends after it has listPage objects, or after listSteps steps.
	listPage  = 1024
	listSteps = 128
	// wipeWindow is how many keys a removal by pattern removes before it waits for the owners' confirmations.
	wipeWindow = 4096
)

// list returns one page of objects and the cursor for the next page. The cursor is 0 for the first page, and next is 0 after the last.
func (l *leader) list(ctx context.Context, tenant string, pattern *regexp.Regexp, cursor uint64) (objects []info.Object, next uint64, err error) {
	var s *catalog.Search
	pace := pacer{leader: l}
	err = l.whenReady(ctx, deadlineOf(ctx), func(c *catalog.Catalog) { s = c.NewSearch(tenant, pattern, cursor) })
	for n, done := 0, false; err == nil && !done && n < listSteps && len(objects) < listPage; n++ {
		err = pace.turn(func() { done = s.Collect() })
		s.Match()
		objects, next = s.AppendObjects(objects), s.Cursor()
	}
	return objects, next, err
}

func (l *leader) wipe(ctx context.Context, tenant string, pattern *regexp.Regexp, keepLeased bool, advanced func()) (int, error) {
	var w *catalog.Wipe
	if err := l.whenReady(ctx, deadlineOf(ctx), func(c *catalog.Catalog) { w = c.NewWipe(tenant, pattern, keepLeased) }); err != nil {
		return 0, err
	}
	defer func() { _ = l.with(func(*catalog.Catalog) { w.End() }) }()
	var rounds []uint64
	pace := pacer{leader: l}
	for done, confirmed := false, 0; !done; {
		var round uint64
		err := cmp.Or(pace.turn(func() { round, done = w.Step() }), ctx.Err())
		if round != 0 && !slices.Contains(rounds, round) {
			rounds = append(rounds, round)
		}
		if done || w.Removed-confirmed >= wipeWindow {
			for i := 0; i < len(rounds) && err == nil; i++ {
				err = l.awaitRound(ctx, deadlineOf(ctx), rounds[i])
			}
			rounds, confirmed, pace.since = rounds[:0], w.Removed, time.Now()
		}
		if err != nil {
			return w.Removed, fmt.Errorf("%w; %w", err, protocol.ErrUncertain)
		}
		advanced()
		w.Match()
	}
	return w.Removed, nil
}

// steps calls step after every change of the catalog, until it reports that it is done.
func (l *leader) steps(ctx context.Context, step func(*catalog.Catalog) (done bool, err error)) (problem error) {
	done, err := l.until(ctx, deadlineOf(ctx), func(c *catalog.Catalog) (done bool) {
		problem = c.Owners.Stale()
		if problem != nil {
			return true
		}
		if !c.Owners.Recovering() {
			done, problem = step(c)
		}
		return done
	})
	if err == nil && !done {
		return fmt.Errorf("%w: the copies were not finished in time", protocol.ErrUnavailable)
	}
	return cmp.Or(err, problem)
}

func (l *leader) replicate(ctx context.Context, tenant string, q *protocol.Query, advanced func()) error {
	copies := 0
	return l.steps(ctx, func(c *catalog.Catalog) (bool, error) {
		if x, _, _ := c.Stat(tenant, []byte(q.Key)); len(x.Copies) > copies {
			copies = len(x.Copies)
			advanced()
		}
		return c.Replicate(tenant, []byte(q.Key), q.Add, q.Drop)
	})
}

// maxSpaceWait bounds the time for which a drain waits for free space.
const maxSpaceWait = 30 * time.Second

// drain empties the segments in q.Drop. It returns a description of the objects that it had to evict, or "".
func (l *leader) drain(ctx context.Context, q *protocol.Query, advanced func()) (evicted string, err error) {
	options := catalog.DrainOptions{Targets: q.Add, DiskOnly: q.DiskOnly, PinsOnly: q.PinsOnly, Leaving: q.Leaving}
	if !q.DiskOnly && !q.PinsOnly {
		options.SpaceWait = min(cmp.Or(q.Patience, time.Until(deadlineOf(ctx)))/2, maxSpaceWait)
	}
	var d *catalog.Drain
	ended := false
	err = l.steps(ctx, func(c *catalog.Catalog) (done bool, err error) {
		if d == nil {
			if d, err = c.NewDrain(q.Drop, options); err != nil {
				return true, err
			}
		}
		before := d.Moved + d.Evicted
		ended, err = d.Step()
		if d.Moved+d.Evicted > before {
			advanced()
		}
		return ended, err
	})
	if d == nil {
		return "", err
	}
	if err != nil {
		_ = l.with(func(*catalog.Catalog) {
			if !ended {
				err = d.Unfinished()
			}
			d.Cancel()
		})
	}
	if d.Evicted > 0 {
		evicted = d.Evictions()
		l.cfg.Log.Warn("a drain has evicted objects, because the pool is full", "segments", q.Drop, "evicted", evicted)
	}
	return evicted, err
}

func (l *leader) setQuota(ctx context.Context, tenant string, bytes int64) error {
	var round uint64
	err := l.with(func(c *catalog.Catalog) { round = c.SetQuota(tenant, bytes) })
	return cmp.Or(err, l.awaitRound(ctx, deadlineOf(ctx), round))
}

func (l *leader) forget(ctx context.Context, segment string) (problem error) {
	var round uint64
	err := l.with(func(c *catalog.Catalog) { round, problem = c.Owners.Forget(segment) })
	return cmp.Or(err, problem, l.awaitRound(ctx, deadlineOf(ctx), round))
}
