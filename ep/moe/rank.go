package moe

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/pg"
)

// rank is the loop of Serve. In each round it admits joiners, switches placements, and runs the layers for
// as many batches as the busiest rank has. Every decision about a collective depends only on agreed results.
type rank struct {
	ctx      context.Context // never ends
	stopping context.Context
	world    *pg.World
	log      *slog.Logger
	weights  *elastic.Manager
	layers   []*ep.Buffer
	experts  *experts
	lanes    *lanes
	outage   outage

	patience  time.Duration // how long all ranks wait for a Pass between two layers
	lastRound time.Duration // how long the layers took
	active    pg.Set        // the ranks at the start of the round, or after its last loss
	draining  bool          // it has asked for a drain
	refusedAt time.Time     // when its drain was first refused
	warned    bool          // of that
	demand    demand
	own       []int64 // the input of reduce
}

// demand is what a rank wants of the next round. The ranks take the maximum of each element.
type demand [5]int64

const (
	wantsBatches     = iota // how many
	wantsLayer              // minus the first layer that one needs
	wantsRepeats            // 1 if its passes have lately sent a layer more than once
	wantsSuspect            // 1 + rank*layers + layer, for a batch that must run alone
	wantsFailedStart        // 1 + its rank, if it gives up the start
)

func (r *rank) serve() error {
	for {
		if err := r.sync(); err != nil {
			return err
		}
		if r.stopping.Err() != nil && (!r.outage.hasServed || r.drained()) {
			return r.world.Leave(r.ctx)
		}
		err := r.agreeOnRound()
		if err != nil {
			return err
		}
		began := time.Now()
		switch d := &r.demand; {
		case d[wantsBatches] == 0 || r.outage.status.Missing > 0:
			r.idle()
		case d[wantsSuspect] > 0:
			err = r.runAlone(int(d[wantsSuspect]-1)/len(r.layers), int(d[wantsSuspect]-1)%len(r.layers))
		default:
			err = r.round(int(d[wantsBatches]), int(-d[wantsLayer]), d[wantsRepeats] > 0)
			r.lastRound = time.Since(began)
		}
		if err != nil {
			return err
		}
	}
}

// agreeOnRound sets r.demand.
func (r *rank) agreeOnRound() error {
	// A Pass that has just had its last layer may start again soon, but a new one may also wait for its client.
	n, first := r.lanes.gather(min(r.patience, time.Millisecond+r.lastRound/4))
	r.demand = demand{wantsBatches: int64(n), wantsLayer: int64(-first)}
	if r.lanes.repeatsLayers() {
		r.demand[wantsRepeats] = 1
	}
	if l := r.lanes.suspect(); l != nil {
		r.demand[wantsSuspect] = int64(1 + r.world.Rank()*len(r.layers) + l.layer)
	}
	failure := r.outage.failedStart(len(r.layers) * r.experts.Shape.Experts)
	if failure != nil {
		r.demand[wantsFailedStart] = int64(1 + r.world.Rank())
	}
	result, err := r.reduce(r.demand[:], pg.Max)
	r.active = result.Active
	if quitter := r.demand[wantsFailedStart] - 1; err == nil && quitter >= 0 {
		err = cmp.Or(failure, fmt.Errorf("the start has failed, because rank %d cannot load its experts; see its error", quitter))
	}
	return err
}

// closeLimit is how long Serve waits at its end for a load that ignores its context.
const closeLimit = 2 * time.Second

func (r *rank) closeWeights() {
	closed := make(chan struct{})
	go func() {
		defer bug.Caught()
		defer close(closed)
		_ = r.weights.Close()
	}()
	select {
	case <-closed:
	case <-time.After(closeLimit):
		r.log.Warn("a load has not returned, and may still write to its slot")
	}
}

// mayRepeat reports whether an operation of the world has failed only because its mode is Raise, and lets the world go on.
func (r *rank) mayRepeat(err error) bool {
	if _, lost := errors.AsType[*pg.RankLost](err); !lost {
		return false
	}
	_, _, err = r.world.Resume(r.ctx)
	return err == nil
}

// reduce replaces each value with its reduction over all ranks.
func (r *rank) reduce(values []int64, op pg.ReduceOp) (pg.Result, error) {
	r.own = append(r.own[:0], values...)
	for {
		result, err := r.world.AllReduce(r.ctx, pg.I64(values), pg.I64(r.own), op)
		if !r.mayRepeat(err) {
			return result, err
		}
	}
}

func (r *rank) sync() error {
	_, err := r.world.Boundary(r.ctx, nil)
	for r.mayRepeat(err) {
		_, err = r.world.Boundary(r.ctx, nil)
	}
	if err != nil {
		return err
	}
	return r.switchPlacements()
}

func (r *rank) switchPlacements() error {
	status, err := r.weights.Sync(r.ctx)
	for r.mayRepeat(err) {
		status, err = r.weights.Sync(r.ctx)
	}
	for i := 0; i < len(r.layers) && status.Changed && err == nil; i++ {
		err = r.layers[i].SetPlacement(r.weights.Placement(i))
	}
	neverFitted := status.NoRoom && !r.outage.hasServed
	if neverFitted && !slices.Contains(r.weights.Speeds(), 0) {
		return fmt.Errorf("the %d ranks have too few slots for the %d experts of a layer; raise Slots, or add ranks",
			r.world.Size(), r.experts.Shape.Experts)
	}
	if err == nil {
		r.outage.observe(status)
	}
	return err
}

// stopSpread is how far apart the ranks of a job may be told to stop. The first ones find no room for a drain.
const stopSpread = 2 * time.Second

// drained reports whether this rank may leave. Its own passes end first, because the other ranks may be leaving too.
func (r *rank) drained() bool {
	r.lanes.incoming = nil
	if !r.lanes.empty() {
		return false
	}
	r.draining = true
	done, err := r.weights.Drain()
	if err != nil && r.refusedAt.IsZero() {
		r.refusedAt = time.Now()
	}
	if err != nil && !r.warned && time.Since(r.refusedAt) > stopSpread {
		r.warned = true
		r.log.Warn("this rank cannot drain yet, and goes on serving", "error", err)
	}
	return done
}

// syncEvery is the number of steps between two calls of Sync while experts move. Ranks with full slots
// need dozens of calls for a drain.
const syncEvery = 4

// round runs the layers from the first on, for n batches. It ends early if an expert is lost, or a batch is suspect.
//
// With repeats, the ranks agree on each next layer. A round may then repeat as many layers as the model has, so
// that a Pass which stays in one does not hold up the others for ever.
func (r *rank) round(n, first int, repeats bool) error {
	for layer, steps, budget := first, 0, len(r.layers); layer < len(r.layers); steps++ {
		if r.outage.status.Busy && steps > 0 && steps%syncEvery == 0 {
			if r.draining { // otherwise this Sync would end a request that was refused
				_, _ = r.weights.Drain()
			}
			if err := r.switchPlacements(); err != nil || r.outage.status.Missing > 0 {
				return err
			}
		}
		var overlapping [overlap]step
		for i := range n {
			overlapping[i].slot = i
		}
		if goesOn, err := r.runLayer(layer, overlapping[:n]); err != nil || !goesOn {
			return err
		}
		if !repeats {
			layer++
			continue
		}
		wanted := r.demand[wantsLayer:][:1]
		wanted[0] = int64(r.lanes.nextLayer(n, layer+1-min(budget, 1), r.patience))
		if _, err := r.reduce(wanted, pg.Min); err != nil {
			return err
		}
		if int(wanted[0]) == layer {
			budget--
		}
		layer = int(wanted[0])
	}
	return nil
}

// runAlone runs one step, for a rank's suspect.
func (r *rank) runAlone(rank, layer int) error {
	alone := []step{{slot: noSlot}}
	if rank == r.world.Rank() {
		alone[0].lane = r.lanes.suspect()
	}
	_, err := r.runLayer(layer, alone)
	return err
}
