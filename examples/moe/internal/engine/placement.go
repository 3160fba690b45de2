package engine

import (
	"slices"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/examples/moe/internal/llm"
)

// Placement returns the ranks that hold each expert. It is the same in every layer.
func Placement(experts, ranks, replicas int) (*route.Placement, error) {
	p, err := route.Contiguous(experts, ranks, min(replicas, ranks))
	if err != nil {
		return nil, err
	}
	p.Spread = true
	return p, nil
}

// Load loads the model at path with the experts of one rank.
func Load(path string, rank, ranks, replicas int) (*llm.Model, error) {
	cfg, err := llm.ReadConfig(path)
	if err != nil {
		return nil, err
	}
	p, err := Placement(cfg.Experts, ranks, replicas)
	if err != nil {
		return nil, err
	}
	return llm.Load(path, func(_, e int) bool { return slices.Contains(p.Replicas[e], rank) })
}
