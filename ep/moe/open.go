package moe

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/pg"
)

// open makes the calls that a replacement must repeat, and no others. It loads nothing unless the program has set
// Initial: a start is a repair in which all experts are missing.
func open(stopping context.Context, w *pg.World, m Model, passes <-chan Pass) (*rank, error) {
	placed, isReplacement := m.Shape.Placement != nil, w.Joined().Replacement
	if err := m.check(w.Size()); err != nil {
		return nil, err
	}
	brings := m.Weights.Initial != nil || m.Weights.Loaded != nil || isReplacement
	needsLoads := !brings && m.Weights.Slots > 0
	if needsLoads && m.Weights.Arrays != nil && m.Weights.LoadSlot == nil {
		return nil, errors.New("Model.Weights has Arrays, but neither LoadSlot nor Loaded")
	}
	root, err := ep.New(stopping, w.Group, m.Shape)
	if err != nil {
		return nil, err
	}
	r := &rank{
		ctx:      context.WithoutCancel(stopping), // a cancelled collective would end this rank without a drain
		stopping: stopping, world: w, patience: min(time.Second, w.Options().Timeout/4),
		log:    cmp.Or(m.Weights.Log, w.Internal(epport.Key{}).Log()),
		outage: outage{timeout: w.Options().Timeout, hasServed: isReplacement, hook: m.Status},
	}
	if isReplacement {
		m.Weights.Initial = nil
	}
	r.outage.watchLoads(&m.Weights)
	if r.weights, err = elastic.New(stopping, w.Group, m.Weights); err != nil {
		return nil, err
	}
	if placed && !brings {
		r.weights.BeginWith(epport.Key{}, firstExperts(m.Shape.Placement, w.Rank(), m.Weights.Slots))
	}
	for layer := range m.Weights.Layers {
		b, err := root.Derive(root.Config())
		if err != nil {
			_ = r.weights.Close()
			return nil, err
		}
		b.SetLayer(layer)
		r.layers = append(r.layers, b)
	}
	m.Shape = root.Config()
	r.experts, r.lanes = newExperts(m, r.weights), newLanes(passes, len(r.layers), r.log)
	return r, nil
}

// firstExperts returns as many of a rank's experts as fit, the first replicas first.
func firstExperts(p *route.Placement, rank, slots int) []int {
	held := p.Resident(rank)
	slices.SortStableFunc(held, func(a, b int) int {
		return slices.Index(p.Replicas[a], rank) - slices.Index(p.Replicas[b], rank)
	})
	return held[:min(len(held), slots)]
}
