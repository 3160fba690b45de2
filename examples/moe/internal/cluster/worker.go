package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/examples/moe/internal/engine"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/pool"
	"github.com/serry-project/serry/examples/moe/internal/sched"
	"github.com/serry-project/serry/pg"
)

// ErrCannotLoad is wrapped by the error of a Worker that could not load the model. The process should then exit with
// ExitCannotLoad, which tells the cluster that another attempt is pointless.
var ErrCannotLoad = errors.New("cannot load the model")

// ExitCannotLoad is the exit code for ErrCannotLoad.
const ExitCannotLoad = 4

// job is the configuration that every worker gets on its command line.
type job struct {
	Model  string
	Engine engine.Config
}

// message is one line from a worker. All ranks send the same plans and steps, so the cluster misses none when one dies.
type message struct {
	Rank int
	Step uint64
	Plan *planMessage `json:",omitempty"`
	Done *stepMessage `json:",omitempty"`

	Usage *usageMessage `json:",omitempty"`
}

// usageEvery is how often a busy worker reports the loads of its experts.
const usageEvery = time.Second

// usageMessage describes the sender's own experts in one layer. Each layer has its own message, because all layers together might exceed
// the length limit of a line.
type usageMessage struct {
	Layer        int
	Rows         []int64 // by expert: the rows computed since the previous message, or NotHeld
	StorageReads int
}

// planMessage is sent before a step if the assignment of requests or their memory has changed.
type planMessage struct {
	Orphans  []sched.Orphans `json:",omitempty"`
	Admitted []admission     `json:",omitempty"`
	Load     load
	Requests []int // by rank: the number of running requests that it owns
}

// admission reports that a request has been assigned to a rank.
type admission struct {
	Request uint64
	Owner   int
	Tokens  int // the length of its prompt and its output so far
}

// load counts the requests and the KV pages of all ranks in a plan. Paused is true while some expert has no live replica.
type load struct {
	Running, Waiting, Pages int
	Paused                  bool
}

// stepMessage is sent after a step in which anything happened.
type stepMessage struct {
	engine.Report
	Active  []int
	Applied uint64
}

// Worker is the main function of a worker process, and arg is its JOB argument. It returns only with an error.
func Worker(ctx context.Context, arg string) error {
	var j job
	w, err := pool.Connect[sched.Command](ctx, arg, &j)
	if err != nil {
		return err
	}
	var m *llm.Model
	if w.Config.Rejoin {
		inBackground(func() { m, err = engine.LoadWithoutExperts(j.Model) }) // leave the cores to the workers that serve open streams
	} else {
		m, err = engine.Load(j.Model, w.Config.Rank, w.Config.Size, j.Engine.Replicas)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrCannotLoad, err)
	}
	joinCtx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	world, err := pg.Join(joinCtx, w.Config)
	if err != nil {
		return err
	}
	defer world.Close()
	r := &reporter{emit: w.Emit, rank: world.Rank(), requests: make([]int, world.Size()), model: m, reported: make([]int64, m.Layers*m.Experts)}
	_, err = engine.Run(ctx, world, m, j.Engine, engine.Input{Commands: w.Commands}, r)
	return err
}

// reporter turns the engine's steps into messages, and is silent while the engine is idle.
type reporter struct {
	emit           func(any)
	rank           int
	requests       []int
	load           load
	epoch, applied uint64
	placement      elastic.Status

	model      *llm.Model
	reported   []int64 // Report.ExpertRows at the last usageMessage
	reportedAt time.Time
	computed   bool // a step with rows has run since reportedAt
}

func (r *reporter) Scheduled(s *sched.State, p *engine.Planned) {
	now := load{Waiting: p.Waiting, Paused: p.Paused}
	clear(r.requests)
	for _, rp := range p.Ranks {
		now.Running, now.Pages, r.requests[rp.Rank] = now.Running+rp.Requests, now.Pages+rp.Pages, rp.Requests
	}
	changed := now != r.load || len(p.Orphans)+len(p.Admitted) > 0
	r.load = now
	if !changed || r.epoch == 0 && s.Step > 0 { // skip a replacement's first plan: it lacks the previous step's orphans
		return
	}
	m := &planMessage{Orphans: p.Orphans, Load: now, Requests: slices.Clone(r.requests)}
	for _, req := range p.Admitted {
		m.Admitted = append(m.Admitted, admission{req.ID, req.Owner, req.Len()})
	}
	r.emit(message{Rank: r.rank, Step: s.Step, Plan: m})
}

func (r *reporter) Stepped(s *sched.State, rep *engine.Report) {
	r.computed = r.computed || rep.Rows > 0
	if rep.Placement.Version != r.placement.Version || r.computed && time.Since(r.reportedAt) >= usageEvery {
		r.reportUsage(rep)
	}
	if rep.Rows == 0 && len(rep.Restored) == 0 && rep.Epoch == r.epoch && s.Applied == r.applied && rep.Placement == r.placement {
		return
	}
	r.epoch, r.applied, r.placement = rep.Epoch, s.Applied, rep.Placement
	r.emit(message{Rank: r.rank, Step: s.Step, Done: &stepMessage{*rep, s.Active, s.Applied}})
}

func (r *reporter) reportUsage(rep *engine.Report) {
	r.reportedAt, r.computed = time.Now(), false
	m := usageMessage{Rows: make([]int64, r.model.Experts), StorageReads: rep.StorageReads}
	for layer, totals := range rep.ExpertRows {
		reported := r.reported[layer*len(totals):]
		for e, total := range totals {
			m.Rows[e] = total - reported[e]
			if !r.model.HasExpert(layer, e) {
				m.Rows[e] = NotHeld
			}
		}
		copy(reported, totals)
		m.Layer = layer
		r.emit(message{Rank: r.rank, Usage: &m})
	}
}

func milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }
