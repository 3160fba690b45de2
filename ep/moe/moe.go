// Package moe runs one rank of a mixture-of-experts model. The program gives its experts and its batches, and
// [Serve] makes every call that the ranks must make alike.
//
// Serve overlaps two batches, repeats steps after a loss, restores lost experts, routes around slow ranks, admits
// replacements and further ranks, and drains. It is built on packages ep and ep/elastic. Use those directly for rows
// on a GPU, or inside a loop of your own.
package moe

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/pg"
)

// Model describes the experts. All ranks give the same, and so does a replacement. Only Weights.Slots may differ.
//
// A rank with 0 slots is an attention rank: it needs neither weights nor Expert. An expert rank is one that gives Serve no passes.
type Model struct {
	// Shape has the sizes and types of a step: at least Experts, TopK and Hidden. Serve sets Policy and Uncovered.
	// It refuses GPU, MaxRows, CombineOnly, Handles and the layout PerRank.
	Shape ep.Config
	// Weights tells where the experts come from: at least Layers, Slots and Load, or else Arrays and LoadSlot in place
	// of Load. Serve sets Experts and AvoidSlowRanks. It loads the first experts as it does lost ones, unless Initial or
	// Loaded is set. By default a drain needs only the room for each expert once.
	Weights elastic.Config
	// Expert computes the rows of one expert into y, which is [rows, Hidden]. weights has what Load has returned, or the
	// expert's slot of each array. Of rows, X is set, and Scales and Extra if Shape has them. Serve makes one call at a time.
	//
	// The result for a row must depend on that row alone. Expert may overwrite its rows. After an error or a panic,
	// Serve dispatches the rows again, and passes each batch's rows separately. Only the batches that fail again
	// get an error. If this rank's experts also fail on a row of zeros, and other ranks' do not, this rank leaves.
	// If it crashes or hangs, its rank is lost. A batch fails when it has been in three such steps in a row, or alone in two.
	Expert func(layer int, weights [][]byte, rows ep.Batch, y ep.Tensor) error
	// Status, if set, is called whenever the status of the experts changes, also while no Pass runs. The rank is ready
	// for requests from the first call with Missing == 0, for as long as that holds and Serve runs. All ranks wait
	// during the call.
	Status func(elastic.Status)
}

// A Pass takes one batch through the model. It calls step for each layer, and may skip layers, start again, or return at
// any time. It runs on its own goroutine, beside Model.Expert and at most one other Pass. A panic ends only the Pass.
//
// While a Pass computes between two steps, all ranks wait for it. After a second they go on without it, and it
// continues later.
type Pass func(step Step)

// Step sends a batch to its experts in one layer, and returns when out has their weighted sums. It waits while
// experts are being loaded. An error concerns only this batch, and out is then unchanged.
type Step func(layer int, in ep.Batch, out *ep.Output) error

// ErrUnavailable matches the error of a Step while some expert has no replica. That happens at once if the
// remaining ranks lack the slots, and otherwise when no rank's loads have progressed for the world's timeout.
var ErrUnavailable = errors.New("moe: some experts are on no rank")

// Serve runs the passes that it receives, and computes this rank's experts for all ranks. A rank without
// requests of its own may give nil, or close the channel. The program makes no call on w, which Serve closes.
//
// When ctx ends, Serve takes no further Pass, and waits for those that run. It then hands its experts over, leaves the
// world, and returns nil. While the others lack the room for them it goes on serving, unless they all stop too.
// If the first experts are still being loaded, it fails the waiting steps and leaves at once.
// After an error, the others see a lost rank.
func Serve(ctx context.Context, w *pg.World, model Model, passes <-chan Pass) (err error) {
	defer w.Close()
	r, err := open(ctx, w, model, passes)
	if err == nil {
		defer func() {
			_ = w.Close() // first, so that the others do not wait for a load in progress
			r.lanes.close(err)
			r.closeWeights()
		}()
		err = r.serve()
	} else if ctx.Err() != nil && errors.Is(err, ctx.Err()) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("moe: rank %d: %w", w.Rank(), err)
	}
	return nil
}

// check fills in the fields that Serve owns.
func (m *Model) check(ranks int) error {
	s, w := &m.Shape, &m.Weights
	ownsSteps := s.MaxRows != 0 || s.Handles != 0 || s.CombineOnly
	switch {
	case m.Expert == nil && w.Slots != 0:
		return errors.New("Model.Expert is nil")
	case s.GPU || s.Layout == ep.PerRank || ownsSteps:
		return errors.New("Model.Shape sets GPU, MaxRows, CombineOnly, Handles or the layout PerRank; use package ep for those")
	case s.Policy == ep.Continue:
		return errors.New("Model.Shape.Policy is Continue, but Serve repeats a step after a loss; leave it out")
	case w.Experts != 0 && w.Experts != s.Experts:
		return fmt.Errorf("Model.Weights.Experts is %d, but Model.Shape.Experts is %d; leave the first out", w.Experts, s.Experts)
	}
	s.Policy, s.Uncovered = ep.Rerun, ep.Error
	w.Replicas = cmp.Or(w.Replicas, s.Replicas, 1) // with 1, experts get a second replica where there is room
	if s.Placement == nil {
		s.Replicas = min(max(w.Replicas, 2), ranks)
	}
	w.Experts, w.AvoidSlowRanks = s.Experts, true
	return nil
}
