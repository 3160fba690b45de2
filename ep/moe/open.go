package moe

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/pg"
)

// open makes the calls that a replacement must repeat, and no others.
func open(stopping context.Context, w *pg.World, m Model, passes <-chan Pass) (*rank, error) {
	ctx := context.WithoutCancel(stopping) // a cancelled collective would end this rank without a drain
	if err := m.check(w.Size()); err != nil {
		return nil, err
	}
	root, err := ep.New(ctx, w.Group, m.Shape)
	if err != nil {
		return nil, err
	}
	r := &rank{
		ctx: ctx, stopping: stopping, world: w, patience: min(time.Second, w.Options().Timeout/4),
		log: cmp.Or(m.Weights.Log, w.Internal(epport.Key{}).Log()),
	}
	chosen := m.Weights.Initial != nil || m.Weights.Loaded != nil
	if w.Joined().Replacement {
		m.Weights.Initial = nil
	} else if !chosen {
		if err := preload(ctx, &m.Weights, root.Config().Placement, w.Rank()); err != nil {
			return nil, err
		}
	}
	if r.weights, err = elastic.New(ctx, w.Group, m.Weights); err != nil {
		return nil, err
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

// preload gives a rank of a new group as many of its experts as fit, the first replicas first.
func preload(ctx context.Context, c *elastic.Config, p *route.Placement, rank int) error {
	held := p.Resident(rank)
	slices.SortStableFunc(held, func(a, b int) int {
		return slices.Index(p.Replicas[a], rank) - slices.Index(p.Replicas[b], rank)
	})
	held = held[:min(len(held), max(c.Slots, 0))]
	if c.Arrays == nil {
		c.Initial = &route.Placement{Experts: p.Experts, Ranks: p.Ranks, Replicas: make([][]int, p.Experts), Partial: true}
		for _, e := range held {
			c.Initial.Replicas[e] = []int{rank}
		}
		return nil
	}
	if c.LoadSlot == nil {
		return errors.New("Model.Weights has Arrays, but neither LoadSlot nor Loaded")
	}
	c.Loaded = held
	for layer := range min(c.Layers, len(c.Arrays)) {
		for slot, e := range held {
			if err := c.LoadSlot(ctx, layer, e, slot); err != nil {
				return fmt.Errorf("cannot load expert %d of layer %d: %w", e, layer, err)
			}
		}
	}
	return nil
}
