package sim

import (
	"context"
	"slices"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/internal/lanes"
	"github.com/serry-project/serry/pg"
)

// hasLanes reports whether the ranks queue steps on GPUs between their operations, as they do in a third of the
// worlds that can. It draws from the seed alone, so that the other worlds do not depend on it.
func (w *World) hasLanes() bool {
	oneHost := len(w.hosts) == 1 && !w.onlyTCP && w.capacity <= kernels.LaneRanks
	return oneHost && w.experts == nil && mix(w.Seed^0x1a9e)%3 == 0
}

// laneOp names an operation of a lane in a session.
type laneOp struct{ tag, lane, op uint64 }

// half is a queued dispatch or combine.
type half struct {
	page *kernels.Page
	lane uint64
}

// laneGPU implements lanes.GPU, and runs the seals and gates of lanes.cu on the production code's pages. It is no
// thread of its process, so it runs on while that is stopped. It moves no rows; the model for spin covers those.
type laneGPU struct {
	p     *proc
	link  *lanes.Link
	tag   uint64
	queue []half
	out   bool

	sealed  map[laneOp]bool
	decided map[laneOp]uint64 // the contributors
	order   []laneOp          // of the decisions
}

// Card implements lanes.GPU.
func (g *laneGPU) Card() lanes.Card {
	c := lanes.Card{Tag: g.tag, Rank: uint32(g.p.slot), Ranks: kernels.LaneRanks}
	le.PutUint64(c.ID[:], uint64(g.p.pid))
	return c
}

// Map implements lanes.GPU. The address of an outbox is its process.
func (g *laneGPU) Map(c lanes.Card) ([lanes.Count]uint64, error) {
	return [lanes.Count]uint64{le.Uint64(c.ID[:]), le.Uint64(c.ID[:])}, nil
}

// NewPages implements lanes.GPU.
func (g *laneGPU) NewPages(_ *lanes.Session, tag uint64) (*lanes.Pages, error) {
	g.tag = tag
	return new(lanes.Pages), nil
}

// Drain implements lanes.GPU. g may be nil.
func (g *laneGPU) Drain() error {
	for g != nil && len(g.queue) > 0 {
		g.p.Await(context.Background(), 2*time.Millisecond)
	}
	return nil
}

// openLanes returns false if the process is no longer a member.
func (p *proc) openLanes(ctx context.Context, found bool) bool {
	isPrivate := func(g *pg.Group) bool { return g.Options().SlotBytes > arenaBytes }
	if !p.w.hasLanes() || !found && !slices.ContainsFunc(p.seat.World.Groups(), isPrivate) {
		return true
	}
	g := &laneGPU{p: p, sealed: map[laneOp]bool{}, decided: map[laneOp]uint64{}}
	var err error
	if g.link, err = lanes.NewLink(ctx, p.seat.World.Group, g, 1<<p.w.capacity-1); err == nil {
		g.link.DrainAtBoundaries()
		p.gpu = g
	}
	return p.survives(err)
}

// survives ends the process if err says that it is no longer a member.
func (p *proc) survives(err error) bool {
	if err == nil || outcome(err) == history.Failed {
		return true
	}
	p.ends(err)
	return false
}

// queuePasses queues up to three passes of two overlapping steps, and does not wait for them.
func (p *proc) queuePasses(ctx context.Context) bool {
	g := p.gpu
	if g == nil {
		return true
	}
	s, err := g.link.Session(ctx)
	if err != nil {
		return p.survives(err)
	}
	idle := len(g.queue) == 0
	for i := range mix(p.w.Seed+p.call()) % 4 * 2 * lanes.Count {
		g.queue = append(g.queue, half{&s.Pages[i%lanes.Count], i % lanes.Count})
	}
	if idle {
		g.next()
	}
	return true
}

// after continues with f within d, or now and then much later.
func (g *laneGPU) after(d time.Duration, f func()) {
	if g.p.w.chance(0.01) {
		d += 10 * time.Millisecond
	}
	g.p.w.after(g.p.w.between(0, d), func() {
		if !g.p.dead {
			f()
		}
	})
}

// next seals the first half in the queue.
func (g *laneGPU) next() {
	if g.out || len(g.queue) == 0 {
		g.queue = nil
		return
	}
	g.after(200*time.Microsecond, func() {
		h := g.queue[0]
		at := laneOp{h.page.Tag, h.lane, h.page.Arrived.Add(1)}
		g.sealed[at] = true
		g.gate(h.page, at, g.p.w.now)
	})
}

// gate takes one turn of the gate's loop. The host may act before it announces, and before it looks.
func (g *laneGPU) gate(page *kernels.Page, at laneOp, since time.Duration) {
	w, known := g.p.w, page.Control.Load()
	var set, awaited uint64
	for r := range page.Last {
		if at.op <= page.Last[r].Load() {
			set |= 1 << r
			if !w.procs[page.Outbox[r]].gpu.sealed[at] {
				awaited |= 1 << r
			}
		}
	}
	again := func() { g.gate(page, at, since) }
	switch {
	case known == kernels.Ended || known == kernels.Over || set>>g.p.slot&1 == 0:
		g.out = true
		g.next()
	case awaited != 0:
		page.WaitLimit.Store(page.Timeout.Load())
		page.Waiting.Store(at.op<<kernels.LaneRanks | awaited)
		g.after(min(50*time.Microsecond+w.now-since, 20*time.Millisecond), again)
	default:
		g.after(20*time.Microsecond, func() {
			page.Completing.Store(at.op)
			g.after(min(20*time.Microsecond+(w.now-since)/8, 5*time.Millisecond), func() {
				if known == kernels.Closed || page.Control.Load() != known {
					again()
					return
				}
				g.decided[at], g.order, g.queue = set, append(g.order, at), g.queue[1:]
				g.next()
			})
		})
	}
}

// checkLanes checks that the ranks that have finished their program agree on each operation.
func (w *World) checkLanes() {
	agreed := map[laneOp]uint64{}
	for _, p := range w.procs {
		if p.gpu == nil || !p.over {
			continue
		}
		if p.gpu.out {
			w.violate("P5", "a lane of %v has gone out", p)
		}
		for _, at := range p.gpu.order {
			set := p.gpu.decided[at]
			if other, ok := agreed[at]; ok && other != set {
				w.violate("P1", "%v has the ranks %b in %+v, but another survivor has %b", p, set, at, other)
			}
			agreed[at] = set
		}
	}
	w.Coverage.LaneOperations = len(agreed)
}
