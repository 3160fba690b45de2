package engine

import (
	"context"
	"errors"
	"fmt"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/sample"
	"github.com/serry-project/serry/examples/moe/internal/sched"
	"github.com/serry-project/serry/pg"
)

// maxSoloThreads limits the threads of a rank that borrows the cores of idle ranks. A few threads already saturate the memory bandwidth.
const maxSoloThreads = 8

// runner runs the model: the forward pass over this rank's rows, and this rank's experts on the rows of all ranks.
type runner struct {
	cfg     *Config
	world   *pg.World
	rank    int
	model   *llm.Model
	batch   *llm.Batch
	placer  *placer
	layers  []layerRoute
	active  route.Ranks
	sampler sample.Sampler
	caches  *caches
	stats   Stats

	expertRows [][]int64 // the rows computed on this rank, by layer and expert

	layer                         int                              // the layer that is being computed
	experts                       func(ep.Handle, []float32) error // the method value of runExperts, stored so that no step allocates it
	out                           ep.Output
	rows                          []llm.Row
	x, xn, y, weights, mass, head []float32
	ids                           []int32
	results                       []sched.Result
	broken                        error // the error of the experts with which this rank has left
	sent                          route.Plan
}

// layerRoute is the router and the dispatch buffer of one layer. The buffers of all layers share their memory.
type layerRoute struct {
	router *sched.Router
	buf    *ep.Buffer
}

func newRunner(ctx context.Context, w *pg.World, m *llm.Model, cfg *Config, p *placer, c *caches) (*runner, error) {
	r := &runner{cfg: cfg, world: w, rank: w.Rank(), model: m, batch: m.NewBatch(), placer: p, caches: c}
	r.experts = r.runExperts
	router := sched.NewRouter(p.initial, r.rank)
	buf, err := ep.New(ctx, w.Group, r.bufferConfig(router))
	for range m.Layers {
		r.layers, r.expertRows = append(r.layers, layerRoute{router, buf}), append(r.expertRows, make([]int64, m.Experts))
	}
	return r, err
}

func (r *runner) bufferConfig(router *sched.Router) ep.Config {
	return ep.Config{Experts: router.Aliases.Experts, TopK: r.model.TopK, Hidden: r.model.Hidden, Placement: router.Aliases, Policy: ep.Rerun}
}

// setPlacement switches a layer to a new placement. All ranks must call it between the same two steps.
func (r *runner) setPlacement(layer int, p *route.Placement) (err error) {
	l := &r.layers[layer]
	l.router = sched.NewRouter(p, r.rank)
	l.buf, err = l.buf.Derive(r.bufferConfig(l.router))
	return err
}

// setActive records the live ranks, and reports whether they hold every expert.
func (r *runner) setActive(ranks []int) (covered bool) {
	r.active, covered = route.Ranks{}, true
	for _, rank := range ranks {
		r.active.Add(rank)
	}
	for _, l := range r.layers {
		l.router.SetActive(r.active)
		covered = covered && l.router.Covered()
	}
	return covered
}

// forward runs a step together with the other ranks, and returns a result for each of this rank's chunks that samples.
// If an expert loses its last replica meanwhile, all ranks abandon the pass at the same layer, and computed is false.
func (r *runner) forward(ctx context.Context, p *sched.Plan) (results []sched.Result, computed bool, err error) {
	m, chunks := r.model, p.Of(r.rank).Chunks
	r.rows = r.rows[:0]
	for _, c := range chunks {
		cache := r.caches.owned[c.Request.ID].cache
		for pos := c.From; pos < c.To; pos++ {
			r.rows = append(r.rows, llm.Row{Cache: cache, Pos: pos, Token: c.Request.Token(pos)})
		}
	}
	if err := r.batch.Begin(r.rows); err != nil {
		return nil, false, err
	}
	n := len(r.rows)
	x, xn := grow(&r.x, n*m.Hidden), grow(&r.xn, n*m.Hidden)
	weights, ids := grow(&r.weights, n*m.TopK), grow(&r.ids, n*m.TopK)
	r.out = ep.Output{Y: grow(&r.y, n*m.Hidden), LostMass: grow(&r.mass, n)}
	solo := n == p.Rows
	m.Embed(r.rows, x)
	for r.layer = range m.Layers {
		router := r.layers[r.layer].router
		router.SetActive(r.active)
		if n > 0 {
			r.batch.Threads = r.threads(solo)
			m.Attend(r.batch, r.layer, x)
			m.Route(r.batch, r.layer, x, xn, ids, weights)
			r.placer.observe(r.layer, ids)
			router.Route(ids, r.cfg.Balance && solo)
		}
		rep, err := r.stepLayer(ctx)
		if err != nil {
			return nil, false, fmt.Errorf("layer %d: %w", r.layer, err)
		}
		r.active = rep.Active
		router.SetActive(r.active)
		if err := r.count(router, rep); err != nil {
			return nil, false, err
		}
		if !router.Covered() {
			if !r.cfg.DropMissing {
				return nil, false, nil
			}
			r.addLostMass(chunks)
		} else if rep.Tainted > 0 {
			return nil, false, fmt.Errorf("layer %d: %d rows miss an expert although ranks %v hold all of them", r.layer, rep.Tainted, rep.Active)
		}
		m.Residual(x, r.y)
	}
	r.batch.Commit()
	r.stats.Steps++
	r.batch.Threads = r.threads(solo)
	return r.sample(chunks), true, nil
}

// stepAttempts limits how often a layer runs if some rank cannot do its part, for example for a lack of memory.
const stepAttempts = 3

// stepLayer sends the routed rows through the current layer's experts. All ranks get *ep.ErrPoisoned for the same
// step, so all repeat it.
func (r *runner) stepLayer(ctx context.Context) (ep.Report, error) {
	buf := r.layers[r.layer].buf
	buf.SetLayer(r.layer)
	for attempt := 1; ; attempt++ {
		rep, err := ep.Step(ctx, buf, r.xn, r.ids, r.weights, r.experts, &r.out)
		if r.broken != nil {
			return rep, r.broken
		}
		if _, poisoned := errors.AsType[*ep.ErrPoisoned](err); !poisoned || attempt == stepAttempts {
			return rep, err
		}
	}
}

// threads returns this rank's share of the cores, which grows when other ranks die. solo is true if the other ranks have no rows and only
// wait for this one, which may then borrow their cores.
func (r *runner) threads(solo bool) int {
	share := max(1, r.cfg.Cores/r.active.Len())
	if solo {
		return max(share, min(r.cfg.Cores, maxSoloThreads))
	}
	return share
}

// runExperts computes the rows that this rank has received. The blocks for the aliases of one expert (see sched.Router) are adjacent, so
// they run in one call.
func (r *runner) runExperts(h ep.Handle, y []float32) error {
	x, width, blocks, router := h.X(), r.model.Hidden, h.Blocks(), r.layers[r.layer].router
	r.batch.Threads = r.threads(false)
	for i := 0; i < len(blocks); {
		expert, from := router.Expert(blocks[i].Expert), blocks[i].Offset
		to := from
		for ; i < len(blocks) && router.Expert(blocks[i].Expert) == expert && blocks[i].Offset == to; i++ {
			to += blocks[i].Count
		}
		if to == from {
			continue
		}
		r.expertRows[r.layer][expert] += int64(to - from)
		if err := r.model.Expert(r.batch, r.layer, expert, x[from*width:to*width], y[from*width:to*width]); err != nil {
			// No error of Expert depends on the rows, so this rank is at fault. It leaves before it can fail the
			// step, and the others repeat the layer on the replicas.
			r.broken = err
			r.world.Abort(err.Error())
			return err
		}
	}
	return nil
}

// sample picks the next token for each chunk that samples. It computes logits only for the last rows of those chunks.
func (r *runner) sample(chunks []sched.Chunk) []sched.Result {
	m, n, end := r.model, 0, 0
	for _, c := range chunks {
		end += c.To - c.From
		if c.Samples {
			copy(r.xn[n*m.Hidden:], r.x[(end-1)*m.Hidden:end*m.Hidden])
			n++
		}
	}
	r.results = r.results[:0]
	if n == 0 {
		return nil
	}
	logits := grow(&r.head, n*m.Vocab)
	m.Head(r.batch, r.xn[:n*m.Hidden], logits)
	for _, c := range chunks {
		if !c.Samples {
			continue
		}
		req, seq, row := c.Request, r.caches.owned[c.Request.ID], logits[len(r.results)*m.Vocab:][:m.Vocab]
		r.results = append(r.results, sched.Result{Token: r.sampler.Pick(&req.Sampling, row, len(req.Output)), Hash: sample.Hash(row), LostMass: seq.lostMass})
		seq.lostMass = 0
	}
	return r.results
}

// addLostMass charges each request with the routing weight of the experts that its rows missed in this layer.
func (r *runner) addLostMass(chunks []sched.Chunk) {
	mass := r.mass
	for _, c := range chunks {
		seq := r.caches.owned[c.Request.ID]
		for _, lost := range mass[:c.To-c.From] {
			seq.lostMass, seq.tainted = seq.lostMass+float64(lost), seq.tainted || lost != 0
		}
		mass = mass[c.To-c.From:]
	}
}

// count adds the rows and bytes of one layer to the statistics.
func (r *runner) count(router *sched.Router, rep ep.Report) error {
	s, rowBytes := &r.stats, int64(4*r.model.Hidden)
	s.Reruns += int64(rep.Reruns)
	s.Computed += int64(rep.Rows)
	if err := r.sent.Build(router.Table(), len(r.rows), r.model.TopK, r.ids); err != nil {
		return err
	}
	for rank := range router.Aliases.Ranks {
		s.Rows += int64(r.sent.Count(rank))
		if rank != r.rank {
			s.RemoteRows += int64(r.sent.Count(rank))
			s.LinkBytes += rowBytes * int64(r.sent.TokenCount(rank)) // a token is sent once to each rank, however many of its experts are there
		}
	}
	s.LinkBytes += rowBytes * int64(rep.Rows-r.sent.Count(r.rank))
	return nil
}
