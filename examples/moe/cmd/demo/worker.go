package main

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/batch"
	"github.com/serry-project/serry/examples/moe/internal/engine"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/pool"
	"github.com/serry-project/serry/examples/moe/internal/source"
	"github.com/serry-project/serry/examples/moe/serve"
	"github.com/serry-project/serry/pg"
)

// endCommand is the demo's only command. It tells the workers to exit once all prompts are answered.
type endCommand struct{}

// job is the configuration of a worker, which gets it as JSON on its command line.
type job struct {
	Weights string // the model's file or folder
	Flip    *flip  // the weight bit to corrupt, or nil
	Batch   batch.Config
}

// flip names one rank's replica of an expert, in which one bit is flipped. This negative control shows that the comparison detects a wrong
// weight.
type flip struct{ Rank, Layer, Expert int }

// worker runs one rank: it loads its share of the model, joins, serves, and prints events as JSON lines. It adds two kinds of events to
// those of serve.Event: "joining" just before it calls Join, and "view", with Epoch and Active, for each new view. It ends when the demo
// sends endCommand or exits.
func worker(ctx context.Context, text string) error {
	var j job
	p, err := pool.Connect[endCommand](ctx, text, &j)
	if err != nil {
		return err
	}
	cfg := p.Config
	src, err := source.Local(j.Weights)
	if err != nil {
		return err
	}
	m, err := engine.Load(j.Weights, cfg.Rank, cfg.Size, j.Batch.Replicas)
	if err != nil {
		return err
	}
	if j.Flip != nil && j.Flip.Rank == cfg.Rank {
		if err := m.FlipBit(j.Flip.Layer, j.Flip.Expert); err != nil {
			return err
		}
	}
	emit := func(e serve.Event) { p.Emit(e) }
	end := make(chan struct{})
	go func() {
		<-p.Commands(0)
		close(end)
	}()
	emit(serve.Event{Kind: "joining", Rank: cfg.Rank, Time: time.Now().UnixNano()})
	w, err := pg.Join(ctx, cfg)
	if err != nil {
		return err
	}
	go func() {
		for ev := range w.Events() {
			if ev.Over {
				return
			}
			emit(serve.Event{Kind: "view", Rank: w.Rank(), Time: ev.At.UnixNano(), Epoch: ev.Epoch, Active: ev.Active.Slots()})
		}
	}()
	if err := batch.Run(ctx, w, m, j.Batch, src.Tokenizer.TokenBytes, end, emit); err != nil {
		return err
	}
	return w.Leave(ctx)
}

// findFlip finds an expert of the given rank in which FlipBit changes the first logits of that rank's first request. Many flips change
// nothing, because the weight's input may be zero. m is unchanged when findFlip returns.
func findFlip(ctx context.Context, m *llm.Model, cfg batch.Config, ranks, rank int) (*flip, error) {
	p, err := engine.Placement(m.Experts, ranks, cfg.Replicas)
	if err != nil {
		return nil, err
	}
	cfg.Prompts, cfg.Max = cfg.Prompts[rank%len(cfg.Prompts):][:1], 1
	first := func() (uint64, error) {
		as, _, err := batch.Reference(ctx, m, cfg, func(int32) []byte { return nil }, nil)
		if err != nil {
			return 0, err
		}
		return as[0].Hashes[0], nil
	}
	right, err := first()
	if err != nil {
		return nil, err
	}
	for layer := range m.Layers {
		for _, e := range p.Resident(rank) {
			if p.Replicas[e][0] != rank {
				continue // another replica is the primary, and computes this expert's rows
			}
			if err := m.FlipBit(layer, e); err != nil {
				return nil, err
			}
			h, err := first()
			_ = m.FlipBit(layer, e)
			if err != nil {
				return nil, err
			}
			if h != right {
				return &flip{rank, layer, e}, nil
			}
		}
	}
	return nil, fmt.Errorf("no bit of rank %d's experts matters to its first request", rank)
}
