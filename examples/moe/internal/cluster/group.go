package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/kvstore"
	"github.com/serry-project/serry/examples/moe/internal/pool"
	"github.com/serry-project/serry/internal/cluster/launch"
)

const (
	startTimeout = 10 * time.Minute // for a worker to load the model and join
	checkEvery   = 250 * time.Millisecond
	maxBackoff   = 10 * time.Second
	maxDeferral  = 3 * time.Second // how long the start of a replacement may wait for the survivors' takeover
	crashWindow  = time.Minute     // the cluster ends if pool.MaxAttempts processes of a rank in a row crash this soon after starting
)

// errRestart is wrapped by the error of a group that has ended and is to be replaced by a new group.
var errRestart = errors.New("restarting all workers")

// group supervises one set of worker processes that form a world, and their replacements. The cluster's lock guards it.
type group struct {
	c       *Cluster
	pool    *pool.Pool
	ctx     context.Context
	stop    context.CancelCauseFunc
	workers []worker
	founded time.Time // when the first step completed; zero before that

	nextPlan, nextStep uint64 // the next steps for which a plan and a result are expected; earlier ones are duplicates
	load               load
	requests           []int // by rank: the number of running requests that it owns
	active             []int // the active ranks of the latest step
	placement          placement
}

// worker is the latest process of a rank.
type worker struct {
	pool.Member
	pid       int
	epoch     uint64 // the epoch of its first step
	usage     usage
	lastLog   string
	attempts  int       // how many processes of this rank in a row have ended before they served
	replaceAt time.Time // the earliest start of its replacement; zero if none is due
}

// Run starts the workers and supervises them. It returns when ctx ends or the workers cannot be kept running, after it
// has ended all workers and all open requests.
func (c *Cluster) Run(ctx context.Context) error {
	err := c.runGroups(ctx)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.err = err
	c.cancelAll(err)
	return err
}

// runGroups starts the KV store and runs a group of workers. It starts a new group whenever one ends with errRestart.
func (c *Cluster) runGroups(ctx context.Context) error {
	cfg := pool.Config{Ranks: c.cfg.Workers, Links: c.cfg.Links}
	j := c.job
	if size := c.Stats().KVStoreBytes; size > 0 {
		var err error
		if c.store, err = kvstore.StartHost(ctx, size, c.cfg.Links); err != nil {
			return fmt.Errorf("%w; --no-kv-store serves without it", err)
		}
		defer c.store.Close()
		j.Engine.KVStore, cfg.Env = c.store.MasterAddr(), c.store.Env
	}
	cfg.Job = j
	for failures := 0; ; {
		served, err := c.runGroup(ctx, cfg)
		if !errors.Is(err, errRestart) {
			return err
		}
		failures++
		if served {
			failures = 0
		}
		if failures == pool.MaxAttempts {
			return fmt.Errorf("the workers did not start in %d attempts; the last one: %v", failures, err)
		}
		c.mu.Lock()
		c.emit(Event{Kind: "restart", Message: err.Error()})
		c.mu.Unlock()
	}
}

// runGroup runs one group to its end, and reports whether it ever served.
func (c *Cluster) runGroup(ctx context.Context, cfg pool.Config) (served bool, err error) {
	g := &group{c: c, workers: make([]worker, c.cfg.Workers), requests: make([]int, c.cfg.Workers)}
	g.ctx, g.stop = context.WithCancelCause(ctx)
	defer g.stop(nil)
	cfg.OnLine, cfg.OnLog, cfg.OnExit = g.onLine, g.onLog, g.onExit
	if g.pool, err = pool.New(g.ctx, cfg); err != nil {
		return false, err
	}
	c.mu.Lock()
	c.group = g
	c.resubmit()
	for rank := range g.workers {
		g.start(rank)
	}
	c.mu.Unlock()
	tick := time.NewTicker(checkEvery)
	defer tick.Stop()
	for g.ctx.Err() == nil {
		select {
		case <-tick.C:
			g.checkDeadlines()
		case <-g.ctx.Done():
		}
	}
	g.pool.Close()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.group = nil
	if c.err != nil {
		return false, c.err
	}
	for _, s := range c.streams {
		s.orphaned = !g.founded.IsZero() || s.orphaned
	}
	return !g.founded.IsZero(), context.Cause(g.ctx)
}

func (g *group) start(rank int) {
	if g.ctx.Err() != nil {
		return
	}
	pid, err := g.pool.Start(rank)
	if err != nil {
		g.giveUp(err)
		return
	}
	w := &g.workers[rank]
	*w = worker{Member: pool.Member{Started: time.Now()}, pid: pid, attempts: w.attempts}
	g.c.emit(Event{Kind: "worker_started", Rank: &rank, PID: pid})
}

// giveUp ends the cluster with err. The surviving workers first finish the open requests, if they can.
func (g *group) giveUp(err error) {
	if g.c.err == nil {
		g.c.err = err
	}
	if g.founded.IsZero() || len(g.c.streams) == 0 {
		g.stop(err)
		return
	}
	g.c.emit(Event{Kind: "error", Message: fmt.Sprintf("%v; the server ends when its open requests have finished", err)})
}

// down returns the ranks that do not serve.
func (g *group) down() (ranks []int) {
	for rank, w := range g.workers {
		if w.Ended || !w.Served {
			ranks = append(ranks, rank)
		}
	}
	return ranks
}

func (g *group) checkDeadlines() {
	c := g.c
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.streams) > 0 && time.Since(c.progress) > c.cfg.StallTimeout {
		err := fmt.Errorf("no step has completed for %v; ranks that do not serve: %v", c.cfg.StallTimeout, g.down())
		c.emit(Event{Kind: "error", Message: err.Error()})
		c.cancelAll(err)
		if !g.founded.IsZero() && !g.load.Paused { // the members hang, and no replacement will help
			g.stop(fmt.Errorf("%w: %w", errRestart, err))
		}
	}
	g.startReplacements()
	if c.err != nil && (len(c.streams) == 0 || g.load.Paused) {
		g.stop(c.err)
	}
	for rank, w := range g.workers {
		if c.err == nil && !w.Served && !w.Ended && time.Since(w.Started) > startTimeout {
			g.giveUp(fmt.Errorf("rank %d (process %d) did not load the model and join within %v", rank, w.pid, startTimeout))
		}
	}
}

func (g *group) onLog(line string) {
	g.c.mu.Lock()
	defer g.c.mu.Unlock()
	var rank int
	if _, err := fmt.Sscanf(line, "[%d]", &rank); err == nil && rank < len(g.workers) {
		_, g.workers[rank].lastLog, _ = strings.Cut(line, "] ")
	}
	g.c.emit(Event{Kind: "worker_log", Message: line})
}

// onExit decides what follows the end of a process: a replacement, a new group, or the end of the cluster.
func (g *group) onExit(e launch.Event) {
	c := g.c
	c.mu.Lock()
	defer c.mu.Unlock()
	w := &g.workers[e.Rank]
	w.Ended = true
	if g.ctx.Err() != nil {
		return
	}
	how := pool.ExitError(e)
	if e.Signal == 0 && w.lastLog != "" {
		how = fmt.Errorf("%w: %s", how, strings.TrimPrefix(w.lastLog, "serve: "))
	}
	c.counts.Failures++
	c.emit(Event{Kind: "worker_exited", Rank: &e.Rank, PID: e.Pid, Message: how.Error()})
	if slices.Contains(g.active, e.Rank) {
		g.placement.memberDied(c.emit)
	}
	w.attempts++
	if w.Served {
		w.attempts = 0
	}
	killed := e.Signal == syscall.SIGKILL || e.Signal == syscall.SIGTERM
	c.crashes[e.Rank]++
	if killed || time.Since(w.Started) > crashWindow {
		c.crashes[e.Rank] = 0
	}
	members := make([]pool.Member, len(g.workers))
	for i := range members {
		members[i] = g.workers[i].Member
	}
	switch {
	case e.Code == ExitCannotLoad, !killed && !c.ready:
		g.giveUp(how)
	case c.crashes[e.Rank] >= pool.MaxAttempts:
		g.giveUp(fmt.Errorf("%w; that is failure %d of this rank in a row", how, c.crashes[e.Rank]))
	case g.founded.IsZero():
		g.stop(fmt.Errorf("%w: %w before the group had formed", errRestart, how))
	case pool.AllGone(members, g.founded):
		g.stop(fmt.Errorf("%w: %w, and no member is left", errRestart, how))
	case !c.cfg.NoReplace:
		w.replaceAt = time.Now()
		if w.attempts >= 3 { // perhaps the kernel kills it for lack of memory
			w.replaceAt = w.replaceAt.Add(min(maxBackoff, 100*time.Millisecond<<min(w.attempts-3, 10)))
		}
		g.startReplacements()
	}
}

// startReplacements starts the replacements that are due. Loading the model competes with the survivors for cores, so it
// waits a little for them to finish the interrupted step and the takeover.
func (g *group) startReplacements() {
	for rank := range g.workers {
		w := &g.workers[rank]
		if w.replaceAt.IsZero() {
			continue
		}
		if late := time.Since(w.replaceAt); late >= maxDeferral || late >= 0 && !(w.Served && g.takingOver(rank)) {
			w.replaceAt = time.Time{}
			g.start(rank)
		}
	}
}

// takingOver reports whether the survivors have yet to resume all streams after the death of a rank.
func (g *group) takingOver(rank int) bool {
	if len(g.c.streams) == 0 || g.load.Paused {
		return false
	}
	for _, s := range g.c.streams {
		if s.orphaned {
			return true
		}
	}
	return g.requests[rank] > 0 || slices.Contains(g.active, rank)
}

func (g *group) onLine(line []byte) {
	var m message
	if json.Unmarshal(line, &m) != nil || m.Rank < 0 || m.Rank >= len(g.workers) {
		g.onLog("unexpected output of a worker: " + string(line[:min(len(line), 200)]))
		return
	}
	g.c.mu.Lock()
	defer g.c.mu.Unlock()
	if m.Plan != nil && m.Step >= g.nextPlan {
		g.nextPlan = m.Step + 1
		g.onPlan(m.Plan)
	}
	if m.Usage != nil {
		g.workers[m.Rank].usage.add(m.Usage)
	}
	if m.Done != nil {
		g.onStep(m.Rank, m.Step, m.Done)
	}
	g.startReplacements()
}

func (g *group) onPlan(p *planMessage) {
	c := g.c
	for _, o := range p.Orphans {
		c.counts.Takeovers += uint64(len(o.IDs))
		c.emit(Event{Kind: "takeover", Rank: &o.Rank, Requests: o.IDs})
		for _, id := range o.IDs {
			if s := c.streams[id]; s != nil {
				s.orphaned = true
			}
		}
	}
	for _, a := range p.Admitted {
		c.emit(Event{Kind: "assigned", Request: a.Request, Rank: &a.Owner, Rows: a.Tokens})
	}
	if p.Load.Paused && !g.load.Paused {
		c.emit(Event{Kind: "paused"})
	}
	g.load = p.Load
	copy(g.requests, p.Requests)
}

func (g *group) onStep(rank int, step uint64, s *stepMessage) {
	c := g.c
	if w := &g.workers[rank]; !w.Served {
		w.Served, w.epoch = true, s.Epoch
		if g.founded.IsZero() {
			g.founded = time.Now()
		}
		c.emit(Event{Kind: "worker_ready", Rank: &rank, PID: w.pid, Millis: milliseconds(time.Since(w.Started))})
		if !c.ready && len(g.down()) == 0 {
			c.ready = true
			c.emit(Event{Kind: "ready"})
		}
	}
	for _, t := range s.Tokens {
		c.deliver(t)
	}
	if step < g.nextStep {
		return
	}
	g.nextStep, g.active = step+1, s.Active
	g.pool.Trim(s.Applied)
	for _, r := range s.Restored {
		c.counts.RestoredTokens += uint64(r.Tokens)
		c.counts.RecomputedTokens += uint64(r.Recomputed)
		c.emit(Event{Kind: "restored", Request: r.Request, Rank: &r.Owner, Restored: &r.Tokens, Recomputed: &r.Recomputed})
	}
	if s.Rows > 0 {
		c.progress = time.Now()
		c.counts.Steps++
		c.emit(Event{Kind: "step", Step: step, Epoch: s.Epoch, Rows: s.Rows, Reruns: s.Reruns, Millis: milliseconds(s.Duration), Tokens: s.Tokens})
	}
	g.placement.report(s.Placement, s.Epoch, c.emit)
	// A worker that hangs is evicted by the others, and does not exit by itself.
	for r, w := range g.workers {
		if w.Served && !w.Ended && w.epoch < s.Epoch && !slices.Contains(s.Active, r) {
			_ = g.pool.Kill(r)
		}
	}
}
