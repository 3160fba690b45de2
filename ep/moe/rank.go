package moe

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/elastic"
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

	patience     time.Duration // how long all ranks wait for a Pass between two layers
	lastRound    time.Duration // how long the layers took
	status       elastic.Status
	missingSince time.Time // since when Status.Missing has not fallen
	draining     bool      // it has asked for a drain
	refusedAt    time.Time // when its drain was first refused
	warned       bool      // of that
	demand       [2]int64  // the most batches of any rank, and minus the first layer that one needs
}

func (r *rank) serve() error {
	for {
		if err := r.sync(); err != nil {
			return err
		}
		if r.stopping.Err() != nil && r.drained() {
			return r.world.Leave(r.ctx)
		}
		// A Pass that has just had its last layer may start again soon, but a new one may also wait for its client.
		n, first := r.lanes.gather(min(r.patience, time.Millisecond+r.lastRound/4))
		r.demand = [2]int64{int64(n), int64(-first)}
		result, err := r.maximize(r.demand[:])
		if err != nil {
			return err
		}
		if r.demand[0] == 0 || r.status.Missing > 0 {
			r.idle(result.Seq)
		} else if err := r.round(int(r.demand[0]), int(-r.demand[1])); err != nil {
			return err
		}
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

// maximize replaces each value with its maximum over all ranks.
func (r *rank) maximize(values []int64) (pg.Result, error) {
	own := append(make([]int64, 0, 2), values...)
	for {
		result, err := r.world.AllReduce(r.ctx, pg.I64(values), pg.I64(own), pg.Max)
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
	neverFitted := status.NoRoom && r.status.Version == 0 && !r.world.Joined().Replacement
	if neverFitted && !slices.Contains(r.weights.Speeds(), 0) {
		return fmt.Errorf("the %d ranks have too few slots for the %d experts of a layer; raise Slots, or add ranks",
			r.world.Size(), r.experts.Shape.Experts)
	}
	progressed := status.Missing < r.status.Missing || r.status.NoRoom
	if r.status.Missing == 0 || progressed {
		r.missingSince = time.Now()
	}
	r.status = status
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

// refusal returns the error of all steps, if they should not wait for the missing experts.
func (r *rank) refusal() error {
	timeout := r.world.Options().Timeout
	switch {
	case r.status.NoRoom:
		return fmt.Errorf("%w: the remaining ranks have too few slots for the %d experts of a layer; replace the lost ranks",
			ErrUnavailable, r.experts.Shape.Experts)
	case r.status.Missing > 0 && time.Since(r.missingSince) > timeout:
		return fmt.Errorf("%w: %d, in all layers, have not been loaded again within %v; the ranks' logs show any errors",
			ErrUnavailable, r.status.Missing, timeout)
	}
	return nil
}

// syncEvery is the number of layers between two calls of Sync while experts move. Ranks with full slots
// need dozens of calls for a drain.
const syncEvery = 4

// round runs the layers from the first on, for n batches. It ends early if an expert is lost.
func (r *rank) round(n, first int) error {
	defer func(began time.Time) { r.lastRound = time.Since(began) }(time.Now())
	for layer := first; layer < len(r.layers); layer++ {
		if r.status.Busy && layer > first && layer%syncEvery == 0 {
			if r.draining { // otherwise this Sync would end a request that was refused
				_, _ = r.weights.Drain()
			}
			if err := r.switchPlacements(); err != nil || r.status.Missing > 0 {
				return err
			}
		}
		if covered, err := r.runLayer(layer, n); err != nil || !covered {
			return err
		}
	}
	return nil
}
