// Package engine is one rank of the fault-tolerant serving engine: continuous batching and chunked prefill, with attention
// on the rank that owns a request and experts spread over all ranks by ep.
//
// No rank leads. Each holds a copy of the scheduler's state and runs the same loop:
//
//  1. Boundary admits replacements, which receive the state. A new placement of the experts takes effect, if its copies are complete.
//  2. The scheduler plans the step, with the same result on every rank.
//  3. The forward pass runs. If a rank dies in it, ep.Step repeats the layer on the surviving replicas.
//  4. One AllGather exchanges the sampled tokens and the number of commands that each rank has received. All ranks commit
//     the tokens, apply the commands that all of them have, and queue the requests of dead ranks again.
//
// The new owner of such a request restores its KV cache from the store in the background, and reports in a later AllGather how many
// positions it has restored.
package engine

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"time"

	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/sched"
	"github.com/serry-project/serry/pg"
)

// Config must be equal on all ranks; Run checks that.
type Config struct {
	Replicas int // the number of replicas of each expert
	Limits   sched.Limits
	Requests []sched.Spec // queued at the start
	Keep     bool         // see sched.State.Keep

	// Slots is how many experts of a layer a rank may hold. The ranks copy experts from each other to restore lost replicas and to
	// balance their loads, and a replacement starts without any. With 0 the experts stay where Placement says.
	Slots int
	// CopyBytesPerSecond and RebalanceEvery are as in elastic.Config.
	CopyBytesPerSecond int64
	RebalanceEvery     int

	// Balance spreads a step's experts evenly over their replicas when one rank has all rows. Otherwise an expert always
	// runs on its first live replica.
	Balance bool

	// Cores is the number of cores that all ranks share, if they run on one host. Each rank computes on its share of them, and borrows the
	// others' for attention and logits while only it has rows. 0 means one thread for each rank.
	Cores int

	// KVStore is the address of a kvstore.Host. Without one, the requests of a dead rank are prefilled again.
	KVStore string

	// DropMissing computes without experts that have no live replica, which changes the output. Otherwise the engine pauses
	// until some rank has loaded them.
	DropMissing bool
}

// Input holds a rank's channels for requests and for shutdown.
type Input struct {
	// Commands, if set, is called once and returns the stream of commands without its first skip. Every rank must be sent the same commands
	// in the same order, and every Spec in them must pass Check and Limits.Fits.
	Commands func(skip uint64) <-chan sched.Command

	// End, once it is closed on any rank, makes Run return on all ranks when no request is left.
	End <-chan struct{}
}

// Observer is notified before and after each step. Its methods are called on the goroutine of Run, and must not change or keep their
// arguments.
type Observer interface {
	// Scheduled is called before each step, also before an empty one.
	Scheduled(s *sched.State, p *Planned)
	// Stepped is called when all ranks have agreed on a step's result.
	Stepped(s *sched.State, r *Report)
}

// Planned is the step that is about to run.
type Planned struct {
	sched.Plan
	Orphans []sched.Orphans // requests that lost their owner since the previous plan
	Paused  bool            // some expert has no live replica
}

// Report is the outcome of a step.
type Report struct {
	Epoch    uint64
	Rows     int // the rows of all ranks together; 0 if the engine was idle or paused
	Reruns   int // layers repeated because a rank died
	Duration time.Duration
	Tokens   []Token
	Restored []Restored `json:",omitempty"`

	Placement elastic.Status // set only with Config.Slots

	// These describe this process only.
	ExpertRows   [][]int64 `json:"-"` // the rows computed so far, by layer and expert
	StorageReads int       `json:"-"` // with Config.Slots: experts read from the model's files
}

// Token is one generated token.
type Token struct {
	Request  uint64       `json:"request"`
	Pos      int          `json:"pos"` // its index in the request's output
	Token    int32        `json:"token"`
	Hash     uint64       `json:"hash"` // the hash of the logits that it was sampled from
	Owner    int          `json:"owner"`
	Finish   sched.Finish `json:"finish,omitempty"`
	LostMass float64      `json:"lost_mass,omitempty"`
}

// Restored reports how much of a request's lost KV cache was restored from the store.
type Restored struct {
	Request    uint64 `json:"request"`
	Owner      int    `json:"owner"`
	Tokens     int    `json:"restored_tokens"`
	Recomputed int    `json:"recomputed_tokens"` // the lost positions that the store did not have
}

// Stats counts the work of one process.
type Stats struct {
	ExpertBytes int64 `json:"resident_expert_bytes"`
	AllExperts  int64 `json:"all_expert_bytes"`
	Rows        int64 `json:"expert_rows"`        // the expert rows of this process's own requests
	RemoteRows  int64 `json:"expert_rows_remote"` // those of Rows that another rank computed
	Computed    int64 `json:"expert_rows_here"`   // the expert rows computed here, for any rank
	LinkBytes   int64 `json:"link_bytes"`         // bytes of rows sent to other ranks' experts, and of results sent back
	SocketBytes int64 `json:"socket_bytes"`       // bytes sent over sockets, for any purpose
	Steps       int64 `json:"steps"`
	Reruns      int64 `json:"reruns"`
}

// engine holds the state of one rank's serving loop. Only the goroutine of Run uses it.
type engine struct {
	cfg     Config
	world   *pg.World
	state   *sched.State
	placer  *placer
	runner  *runner
	caches  *caches
	inbox   inbox
	observe Observer

	planned    Planned
	report     Report
	send, recv []byte
}

// Run serves as one rank of w until in.End is closed and no request is left, ctx ends, or an error occurs. m must come from Load or
// LoadWithoutExperts. With Config.Slots, m holds no experts after Run returns.
func Run(ctx context.Context, w *pg.World, m *llm.Model, cfg Config, in Input, observe Observer) (Stats, error) {
	mem, err := newMembership(w, m, &cfg)
	if err != nil {
		return Stats{}, err
	}
	e := &engine{cfg: cfg, world: w, observe: observe, inbox: inbox{end: in.End}}
	if e.state, err = mem.initialState(ctx); err != nil {
		return Stats{}, err
	}
	e.caches = newCaches(w.Rank(), m, cfg.KVStore)
	defer e.caches.close()
	if e.placer, err = newPlacer(ctx, w, m, &e.cfg); err != nil {
		return Stats{}, err
	}
	defer e.placer.close()
	if e.runner, err = newRunner(ctx, w, m, &e.cfg, e.placer, e.caches); err != nil {
		return Stats{}, err
	}
	if in.Commands != nil {
		e.inbox.commands = in.Commands(e.state.Applied)
	}
	for first := true; ; first = false {
		joined, orphans, err := mem.boundary(ctx, e.state)
		if err != nil {
			return Stats{}, err
		}
		if err := e.place(ctx); err != nil {
			return Stats{}, err
		}
		e.schedule(orphans)
		// A rank that has just joined always completes a step, which is how observers learn that it serves.
		if e.planned.Rows == 0 && e.planned.Restoring == 0 && !joined && !first {
			if e.state.Ending && e.state.Done() {
				break
			}
			if err := e.inbox.wait(ctx, w, e.report.Epoch, e.placer.status != e.report.Placement || e.placer.status.Busy); err != nil {
				return Stats{}, err
			}
		}
		if err := e.step(ctx); err != nil {
			return Stats{}, fmt.Errorf("step %d: %w", e.state.Step, err)
		}
		e.state.Step++
	}
	stats := e.runner.stats
	stats.ExpertBytes, stats.AllExperts = m.ResidentExpertBytes(), m.ExpertBytes()*int64(m.Experts*m.Layers)
	for _, l := range w.Links() {
		stats.SocketBytes += l.Out
	}
	return stats, nil
}

// place updates the routing of all layers if the ranks have agreed on a new placement.
func (e *engine) place(ctx context.Context) error {
	changed, err := e.placer.sync(ctx)
	for layer := 0; changed && err == nil && layer < len(e.runner.layers); layer++ {
		err = e.runner.setPlacement(layer, e.placer.placement(layer))
	}
	return err
}

func (e *engine) schedule(orphans []sched.Orphans) {
	p := &e.planned
	p.Orphans = append(p.Orphans, orphans...)
	p.Paused = !e.runner.setActive(e.state.Active) && !e.cfg.DropMissing
	e.state.Schedule(&e.cfg.Limits, &p.Plan, p.Paused)
	e.caches.update(e.state, &p.Plan)
	e.observe.Scheduled(e.state, p)
	p.Orphans = nil
}

// A rank's contribution to a step's AllGather is a header, a word for each request that it is restoring, and a record for each of its
// chunks that samples.
const (
	headerBytes = 16 // the number of commands received (8 bytes), and whether Input.End is closed (1 byte)
	wordBytes   = 4  // 0 while the restore is running, and then 1 + the number of restored positions
	recordBytes = 20 // token (4), hash (8), lost mass (8)
)

// restoreWait is how long a step without rows waits for caches from the store.
const restoreWait = 20 * time.Millisecond

// step runs the planned step and agrees on its result.
func (e *engine) step(ctx context.Context) error {
	begin, reruns, plan := time.Now(), e.runner.stats.Reruns, &e.planned.Plan
	var results []sched.Result
	computed := false
	if plan.Rows > 0 {
		var err error
		if results, computed, err = e.runner.forward(ctx, plan); err != nil {
			return err
		}
	}
	size := headerBytes
	for i := range plan.Ranks {
		size = max(size, headerBytes+wordBytes*len(plan.Ranks[i].Restoring)+recordBytes*plan.Ranks[i].Samples)
	}
	e.encode(grow(&e.send, size), results)
	res, err := e.world.AllGather(ctx, pg.U8(grow(&e.recv, size*e.world.Size())), pg.U8(e.send), nil)
	if err != nil {
		return err
	}
	e.report = Report{
		Epoch: res.Epoch, Reruns: int(e.runner.stats.Reruns - reruns), ExpertRows: e.runner.expertRows,
		Tokens: e.report.Tokens[:0], Restored: e.report.Restored[:0],
	}
	received := uint64(math.MaxUint64)
	for i := range plan.Ranks {
		rp := &plan.Ranks[i]
		if !res.Active.Has(rp.Rank) {
			continue
		}
		b := e.recv[rp.Rank*size:]
		received = min(received, binary.LittleEndian.Uint64(b))
		e.state.Ending = e.state.Ending || b[8] != 0
		e.commitRestored(rp, b[headerBytes:])
		if computed {
			e.commit(rp, b[headerBytes+wordBytes*len(rp.Restoring):])
		}
	}
	lost := res.Active.Len() != len(e.state.Active) // ranks join only at a Boundary
	e.placer.describe(&e.report, lost)
	if lost {
		e.planned.Orphans = e.state.SetActive(res.Active.Slots(), nil)
	}
	for e.state.Applied < received {
		e.state.Apply(e.inbox.pop())
	}
	e.report.Duration = time.Since(begin)
	e.observe.Stepped(e.state, &e.report)
	return nil
}

func (e *engine) encode(b []byte, results []sched.Result) {
	le := binary.LittleEndian
	clear(b)
	le.PutUint64(b, e.state.Applied+uint64(e.inbox.poll()))
	if e.inbox.ended {
		b[8] = 1
	}
	b = b[headerBytes:]
	var deadline time.Time
	if e.planned.Rows == 0 {
		deadline = time.Now().Add(restoreWait)
	}
	for _, r := range e.planned.Of(e.world.Rank()).Restoring {
		if positions, done := e.caches.restored(r, deadline); done {
			le.PutUint32(b, uint32(1+positions))
		}
		b = b[wordBytes:]
	}
	for i, r := range results {
		rec := b[i*recordBytes:]
		le.PutUint32(rec, uint32(r.Token))
		le.PutUint64(rec[4:], r.Hash)
		le.PutUint64(rec[12:], math.Float64bits(r.LostMass))
	}
}

// commitRestored applies one rank's restore results to the state. words has one word for each request that the rank was restoring.
func (e *engine) commitRestored(rp *sched.RankPlan, words []byte) {
	for i, r := range rp.Restoring {
		if positions := int(binary.LittleEndian.Uint32(words[i*wordBytes:])) - 1; positions >= 0 {
			e.report.Restored = append(e.report.Restored, Restored{r.ID, rp.Rank, positions, max(0, r.Lost-positions)})
			r.Restored(positions)
		}
	}
}

// commit applies one rank's chunks to the state, with the records that it sent.
func (e *engine) commit(rp *sched.RankPlan, records []byte) {
	le := binary.LittleEndian
	e.report.Rows += rp.Rows
	for _, c := range rp.Chunks {
		if !c.Samples {
			e.state.Commit(c, sched.Result{})
			continue
		}
		res := sched.Result{Token: int32(le.Uint32(records)), Hash: le.Uint64(records[4:]), LostMass: math.Float64frombits(le.Uint64(records[12:]))}
		records = records[recordBytes:]
		e.state.Commit(c, res)
		r := c.Request
		e.report.Tokens = append(e.report.Tokens, Token{
			Request: r.ID, Pos: len(r.Output) - 1, Token: res.Token, Hash: res.Hash, Owner: rp.Rank, Finish: r.Finish, LostMass: res.LostMass,
		})
	}
}

// grow sets the length of *s to n and returns it. The contents are undefined.
func grow[T any](s *[]T, n int) []T {
	if cap(*s) < n {
		*s = make([]T, n+n/2)
	}
	*s = (*s)[:n]
	return *s
}
