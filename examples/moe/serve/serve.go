// Package serve answers a list of prompts with the byte model of examples/moe, expert-parallel over the ranks of a world.
// Each rank runs attention for its own requests and holds its share of the experts; every expert has a replica on another
// rank. When a rank dies, the survivors finish the step, take over its requests and resume them from the bytes that were
// already agreed. A replacement enters at the next step; running requests stay with their owners.
//
// It runs on the same engine as the command examples/moe/cmd/serve.
package serve

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/examples/moe/internal/batch"
	"github.com/serry-project/serry/examples/moe/internal/engine"
	"github.com/serry-project/serry/examples/moe/internal/sample"
	"github.com/serry-project/serry/examples/moe/model"
	"github.com/serry-project/serry/pg"
)

// Config says what to serve; it is equal on all ranks.
type Config struct {
	Prompts  []string
	Max      int // bytes to generate for each prompt; less where the model's context ends before
	Sampling Sampling
	Replicas int // of each expert (default 2)
	Rows     int // rows of one rank in a step: prompts are read in pieces of what is left (default 32)
}

// Sampling says how the next byte is chosen from its logits. The choice is a function of the logits, the request and the
// position alone: it comes to the same on whatever rank, in whatever step, and in a process of its own.
type Sampling struct {
	Temperature float64 // 0: always the likeliest byte
	TopK        int     // choose among so many of the likeliest; 0: among all
	Seed        uint64
}

// batch checks c, and returns it with defaults and tokens.
func (c *Config) batch(m *model.Model) (batch.Config, error) {
	b := batch.Config{
		Max: c.Max, Stop: []int32{0}, Replicas: cmp.Or(c.Replicas, 2), Rows: cmp.Or(c.Rows, batch.DefaultRows),
		Sampling: sample.Params{Temperature: c.Sampling.Temperature, TopK: c.Sampling.TopK, Seed: c.Sampling.Seed},
	}
	if b.Max < 1 || b.Replicas < 0 || b.Rows < 0 {
		return b, fmt.Errorf("serve: %d bytes for each prompt, %d replicas, %d rows: want at least 1", b.Max, b.Replicas, b.Rows)
	}
	for i, text := range c.Prompts {
		var tokens []int32
		for _, t := range model.Prompt(text) {
			tokens = append(tokens, int32(t))
		}
		if len(tokens) >= m.Context {
			return b, fmt.Errorf("serve: prompt %d has %d bytes, the model's context is %d", i, len(text), m.Context)
		}
		b.Prompts = append(b.Prompts, tokens)
	}
	return b, nil
}

// Event is something that happened, for who watches. Which fields it has beside Kind, Rank, Step and Time (Unix
// nanoseconds), by Kind:
//
//	token    Request, Pos, Token (0: the end of the text), Hash, Lost: one agreed byte, from the rank that made it. A
//	         request's next owner gives its last byte again: who made it may have died before it could say so
//	step     Epoch, Active: the first step of an epoch is complete here
//	taken    From, Requests: those of a rank that is gone, alike on all ranks; Epoch of the last step, 0 for a newcomer
//	answer   Request, Answer: all of it, from every rank as soon as everything is answered
//	done     Stats: the last event
type Event = batch.Event

// Answer is a prompt's continuation: its bytes (Text), the hash of the logits that each came from (Hashes), and the summed
// routing weight of experts that had no live replica (Lost). If the model ends the text, Hashes has one more element than Text.
type Answer = batch.Answer

// Stats is what a process has done: the bytes of its experts and of all (ExpertBytes, AllExperts), the expert rows of its
// requests (Rows, of which RemoteRows ran elsewhere), the rows it computed (Computed), the bytes it sent (LinkBytes,
// SocketBytes), and its Steps and Reruns.
type Stats = engine.Stats

// Placement is where the experts of every layer live.
func Placement(experts, ranks, replicas int) (*route.Placement, error) {
	return engine.Placement(experts, ranks, replicas)
}

// Load loads the model with the experts of one rank.
func Load(path string, rank, ranks, replicas, experts int) (*model.Model, error) {
	p, err := Placement(experts, ranks, replicas)
	if err != nil {
		return nil, err
	}
	mine := p.Resident(rank)
	return model.Load(path, func(_, e int) bool { return slices.Contains(mine, e) })
}

// Run serves all prompts to their end as one rank of the world. When everything is answered the ranks stay, so that a
// replacement finds them, until end is closed on any of them; nil is closed. out is called on this goroutine.
func Run(ctx context.Context, w *pg.World, m *model.Model, cfg Config, end <-chan struct{}, out func(Event)) error {
	b, err := cfg.batch(m)
	if err != nil {
		return err
	}
	return batch.Run(ctx, w, m.LLM(), b, batch.Bytes, end, out)
}

// Reference answers the prompts in this process, one after the other, a row at a time after the prompt: with the same
// model code, and nothing of serry.
func Reference(ctx context.Context, m *model.Model, cfg Config, progress func(done int)) ([]Answer, error) {
	b, err := cfg.batch(m)
	if err != nil {
		return nil, err
	}
	answers, _, err := batch.Reference(ctx, m.LLM(), b, batch.Bytes, progress)
	return answers, err
}
