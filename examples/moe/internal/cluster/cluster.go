// Package cluster runs the serving engine in worker processes, and presents them to the HTTP server as one openai.Engine.
//
// The server's process is not a rank. It sends every request to all workers and receives every token from all of them, so the death of any
// worker loses nothing. It replaces workers that die. If all die, it starts new ones and submits the open requests again, with the tokens
// that they already have. It also holds the store with the copies of the KV caches.
package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/engine"
	"github.com/serry-project/serry/examples/moe/internal/kvstore"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/openai"
	"github.com/serry-project/serry/examples/moe/internal/sample"
	"github.com/serry-project/serry/examples/moe/internal/sched"
	"github.com/serry-project/serry/examples/moe/internal/source"
	"github.com/serry-project/serry/internal/base/bytesize"
)

// Limits on open requests, running or queued. They keep a step's message within one line of a worker's output, and the
// scheduler's state within what a Boundary can attach.
const (
	maxRequests = 512
	maxTokens   = 2 << 20
)

// Config says what to run.
type Config struct {
	Model             *source.Model
	Workers, Replicas int
	Links             string
	Rows, PrefillRows int   // see sched.Limits
	KVBytes           int64 // the limit on each worker's KV cache memory
	// KVStoreBytes is the memory for copies of the KV caches. 0 selects a size that holds all caches, or less if the host's memory is
	// short. A negative value disables the copies.
	KVStoreBytes int64
	// Slots, CopyBytesPerSecond and RebalanceEvery are as in engine.Config, but 0 Slots means engine.DefaultSlots.
	Slots              int
	CopyBytesPerSecond int64
	RebalanceEvery     int
	// NoReplace disables the replacement of dead workers. If all workers die, they are still restarted.
	NoReplace bool
	// StallTimeout is how long open requests may wait without a completed step, for example for a replacement, before they fail.
	StallTimeout time.Duration
	// OnEvent is called with the cluster locked: it must not block or call the cluster.
	OnEvent func(Event)
}

// Cluster is the supervisor of the workers, and implements openai.Engine. mu guards the fields below it and the current group.
type Cluster struct {
	cfg       Config
	job       job
	pageBytes int64
	store     *kvstore.Host // set while Run runs, unless the store is disabled

	mu       sync.Mutex
	group    *group // the current workers; nil between two groups
	streams  map[uint64]*stream
	lastID   uint64
	progress time.Time // when the last step with rows completed, or a request arrived at an idle cluster
	ready    bool      // at some point, all workers have been serving at once
	err      error     // why no more requests are accepted
	counts   openai.Stats
	crashes  []int // by rank: consecutive processes that exited within crashWindow of their start without being killed
}

// New returns a cluster whose workers Run will start. It checks that the host has enough memory for them, not counting their spare expert
// slots.
func New(cfg Config) (*Cluster, error) {
	m := cfg.Model
	c := &Cluster{cfg: cfg, streams: map[uint64]*stream{}, crashes: make([]int, cfg.Workers), pageBytes: m.KVBytesPerToken() * llm.PageTokens}
	usable := int64(cfg.Rows) * int64((m.Context+llm.PageTokens-1)/llm.PageTokens)
	pages := min(cfg.KVBytes/c.pageBytes, usable)
	if pages < 1 {
		return nil, fmt.Errorf("a KV memory limit of %d bytes is less than one page of %d tokens, which takes %d bytes; raise --kv-memory",
			cfg.KVBytes, llm.PageTokens, c.pageBytes)
	}
	slots := cmp.Or(cfg.Slots, engine.DefaultSlots(m.Experts, cfg.Workers, cfg.Replicas))
	if least := engine.MinSlots(m.Experts, cfg.Workers, cfg.Replicas); slots < least {
		return nil, fmt.Errorf("%d workers with %d slots each cannot hold %d replicas of %d experts; raise --slots to at least %d, or lower --replicas",
			cfg.Workers, slots, cfg.Replicas, m.Experts, least)
	}
	c.job = job{Model: m.Path, Engine: engine.Config{
		Replicas: cfg.Replicas, Balance: true, Cores: runtime.GOMAXPROCS(0),
		Slots: slots, CopyBytesPerSecond: cfg.CopyBytesPerSecond, RebalanceEvery: cfg.RebalanceEvery,
		Limits: sched.Limits{Rows: cfg.Rows, PrefillRows: cfg.PrefillRows, KVPages: int(pages), PageTokens: llm.PageTokens},
	}}
	c.counts.KVLimitBytes = int64(cfg.Workers) * pages * c.pageBytes
	what := fmt.Sprintf("the weights and KV caches of %d workers", cfg.Workers)
	need := m.WeightBytes(cfg.Workers, cfg.Replicas) + c.counts.KVLimitBytes
	if err := llm.CheckMemory(what, need); err != nil {
		return nil, fmt.Errorf("%w (lower --kv-memory, --workers or --replicas)", err)
	}
	if err := c.sizeStore(need); err != nil {
		return nil, err
	}
	return c, nil
}

// sizeStore chooses the size of the KV store, and checks that it fits in memory together with the other bytes that the workers need.
func (c *Cluster) sizeStore(other int64) error {
	size, least := c.cfg.KVStoreBytes, kvstore.SizeFor(2*c.pageBytes)
	check := func() error { return llm.CheckMemory("the workers and the KV store", other+size) }
	switch {
	case size < 0:
		return nil
	case size == 0:
		for size = max(least, kvstore.SizeFor(c.counts.KVLimitBytes)); size/2 >= least && check() != nil; {
			size /= 2
		}
	case size < least:
		return fmt.Errorf("a KV store of %d bytes is too small; raise --kv-store-memory to at least %s, or use --no-kv-store", size, bytesize.Exact(least))
	}
	if err := check(); err != nil {
		return fmt.Errorf("%w (lower --kv-store-memory, or use --no-kv-store)", err)
	}
	c.counts.KVStoreBytes = size
	return nil
}

// Context returns the most tokens that one request can have: the model's context, or fewer if a worker's KV memory cannot hold that many.
func (c *Cluster) Context() int {
	return min(c.cfg.Model.Context, c.job.Engine.Limits.KVPages*llm.PageTokens) - len(c.cfg.Model.Start)
}

func (c *Cluster) emit(e Event) {
	e.Time = time.Now()
	c.cfg.OnEvent(e)
}

// Submit implements openai.Engine.
func (c *Cluster) Submit(ctx context.Context, req openai.Request) (openai.Stream, error) {
	spec := sched.Spec{
		Prompt: slices.Concat(c.cfg.Model.Start, req.Prompt), MaxTokens: req.MaxTokens, Stop: req.StopTokens,
		Sampling: sample.Params{Temperature: req.Temperature, TopK: req.TopK, TopP: req.TopP, Seed: req.Seed},
	}
	if err := spec.Check(c.cfg.Model.Vocab, c.cfg.Model.Context); err != nil {
		return nil, err
	}
	if !c.job.Engine.Limits.Fits(&spec) {
		return nil, fmt.Errorf("%w: it has %d prompt tokens and up to %d new ones, and a worker holds %d; shorten it or raise --kv-memory",
			openai.ErrTooLarge, len(spec.Prompt), spec.MaxTokens, c.Context())
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil {
		return nil, unavailable(c.err)
	}
	tokens := len(spec.Prompt)
	for _, s := range c.streams {
		tokens += s.length()
	}
	if len(c.streams) >= maxRequests || tokens > maxTokens {
		return nil, fmt.Errorf("%w: %d requests are open; try again later", openai.ErrQueueFull, len(c.streams))
	}
	c.lastID++
	spec.ID = c.lastID
	if err := c.send(sched.Command{Submit: &spec}); err != nil {
		return nil, err
	}
	if len(c.streams) == 0 {
		c.progress = time.Now()
	}
	s := newStream(ctx, spec)
	c.streams[spec.ID] = s
	context.AfterFunc(ctx, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.cancel(s, context.Cause(ctx))
	})
	return s, nil
}

func unavailable(err error) error { return fmt.Errorf("%w: %w", openai.ErrUnavailable, err) }

// send gives a command to the workers. Without workers it does nothing, as the next group is sent all open requests.
func (c *Cluster) send(command sched.Command) error {
	if c.group == nil {
		return nil
	}
	return c.group.pool.Append(command)
}

// cancel ends a request that is still open, here and in the workers.
func (c *Cluster) cancel(s *stream, err error) {
	if c.streams[s.spec.ID] == nil {
		return
	}
	delete(c.streams, s.spec.ID)
	s.fail(err)
	_ = c.send(sched.Command{Cancel: &s.spec.ID}) // Append fails only if the command cannot be encoded, and this one always can
}

func (c *Cluster) cancelAll(err error) {
	for _, s := range c.streams {
		c.cancel(s, unavailable(err))
	}
}

// resubmit sends the open requests to a new group, in order of arrival.
func (c *Cluster) resubmit() {
	for _, id := range slices.Sorted(maps.Keys(c.streams)) {
		s := c.streams[id]
		if err := c.send(s.resume()); err != nil {
			c.cancel(s, err)
		}
	}
}

// deliver hands a rank's report of a token to its stream.
func (c *Cluster) deliver(t engine.Token) {
	s := c.streams[t.Request]
	if s == nil {
		return
	}
	added, finished, err := s.add(t)
	if err != nil {
		c.emit(Event{Kind: "error", Request: t.Request, Message: err.Error()})
		c.cancel(s, err)
	}
	if added == 0 {
		return
	}
	if s.orphaned {
		c.emit(Event{Kind: "resumed", Request: t.Request, Rank: &t.Owner, Millis: milliseconds(time.Since(s.lastToken))})
	}
	s.lastToken, s.orphaned = time.Now(), false
	if finished {
		delete(c.streams, t.Request)
	}
}

// Health implements openai.Engine.
func (c *Cluster) Health() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch g := c.group; {
	case c.err != nil:
		return c.err
	case g == nil || g.founded.IsZero() || !c.ready:
		return errors.New("the workers are loading the model")
	case g.load.Paused && (c.cfg.NoReplace || len(g.down()) == 0):
		return errors.New("some experts have no live replica; the remaining workers load them if they have enough slots")
	case g.load.Paused:
		return fmt.Errorf("waiting for the replacements of ranks %v: some experts have no live replica", g.down())
	}
	return nil
}

// Stats implements openai.Engine.
func (c *Cluster) Stats() openai.Stats {
	c.mu.Lock()
	defer c.mu.Unlock()
	stats := c.counts
	stats.Waiting = len(c.streams)
	g := c.group
	if g != nil {
		stats.Running, stats.KVBytes = g.load.Running, int64(g.load.Pages)*c.pageBytes
		stats.Waiting = max(0, len(c.streams)-stats.Running)
		stats.Epoch, stats.Placement = g.placement.epoch, g.placement.stats()
	}
	for rank := range c.cfg.Workers {
		w := openai.Worker{Rank: rank}
		if g != nil && !g.workers[rank].Ended {
			w.PID, w.Ready, w.Requests = g.workers[rank].pid, g.workers[rank].Served, g.requests[rank]
			w.Epoch, w.Experts, w.StorageReads = g.workers[rank].epoch, g.workers[rank].usage.experts(), g.workers[rank].usage.storageReads
		}
		stats.Workers = append(stats.Workers, w)
	}
	return stats
}

// ExpertLoads returns the recent load of each replica in rows, indexed by rank, layer and expert. The value is NotHeld where the rank has
// no replica. The slice of a rank that is not serving is nil.
func (c *Cluster) ExpertLoads() [][][]float32 {
	c.mu.Lock()
	defer c.mu.Unlock()
	loads := make([][][]float32, c.cfg.Workers)
	for rank := range loads {
		if g := c.group; g != nil && g.workers[rank].Served && !g.workers[rank].Ended {
			loads[rank] = slices.Clone(g.workers[rank].usage.loads)
		}
	}
	return loads
}
