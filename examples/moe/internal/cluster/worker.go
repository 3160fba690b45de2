package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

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

// job is what every worker is started with.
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
}

// planMessage is sent before a step if the assignment of requests or their memory has changed.
type planMessage struct {
	Orphans  []sched.Orphans `json:",omitempty"`
	Admitted []admission     `json:",omitempty"`
	Load     load
	Requests []int // by rank
}

type admission struct {
	Request uint64
	Owner   int
	Tokens  int // to prefill
}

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
	load := func() { m, err = engine.Load(j.Model, w.Config.Rank, w.Config.Size, j.Engine.Replicas) }
	if w.Config.Rejoin {
		inBackground(load) // open streams come first
	} else {
		load()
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
	r := &reporter{emit: w.Emit, rank: world.Rank(), requests: make([]int, world.Size())}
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
}

func (r *reporter) Scheduled(s *sched.State, p *engine.Planned) {
	now := load{Waiting: p.Waiting, Paused: p.Paused}
	clear(r.requests)
	for _, rp := range p.Ranks {
		now.Running, now.Pages, r.requests[rp.Rank] = now.Running+rp.Requests, now.Pages+rp.Pages, rp.Requests
	}
	changed := now != r.load || len(p.Orphans)+len(p.Admitted) > 0
	r.load = now
	if !changed || r.epoch == 0 && s.Step > 0 { // a replacement's first plan lacks the orphans of the step before it
		return
	}
	m := &planMessage{Orphans: p.Orphans, Load: now, Requests: slices.Clone(r.requests)}
	for _, req := range p.Admitted {
		m.Admitted = append(m.Admitted, admission{req.ID, req.Owner, req.Len()})
	}
	r.emit(message{Rank: r.rank, Step: s.Step, Plan: m})
}

func (r *reporter) Stepped(s *sched.State, rep *engine.Report) {
	if rep.Rows == 0 && rep.Epoch == r.epoch && s.Applied == r.applied {
		return
	}
	r.epoch, r.applied = rep.Epoch, s.Applied
	r.emit(message{Rank: r.rank, Step: s.Step, Done: &stepMessage{*rep, s.Active, s.Applied}})
}

func milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }
