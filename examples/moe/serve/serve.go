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

// Config says what to serve. It must be equal on all ranks.
type Config struct {
	Prompts  []string
	Max      int // the bytes to generate for each prompt; fewer if the model's context is full first
	Sampling Sampling
	Replicas int // the number of replicas of each expert (default 2)
	Rows     int // the most rows of one rank in a step (default 32); prompts are prefilled in chunks that fit
}

// Sampling says how the next byte is chosen from its logits. The choice depends only on the logits, the request and the position, so it is
// the same on every rank, in every step, and in a single process.
type Sampling struct {
	Temperature float64 // 0 always picks the likeliest byte
	TopK        int     // sample from this many of the likeliest bytes; 0 means all
	Seed        uint64
}

// batch checks c and converts it to a batch.Config, with the defaults filled in and the prompts tokenized.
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

// Event reports the progress of Run. Every event has Kind, Rank, Step and Time (Unix nanoseconds). The other fields depend on Kind:
//
//	token    Request, Pos, Token (0 ends the text), Hash, Lost: one byte that all ranks have agreed on, reported by the rank that
//	         generated it. A request's new owner reports its last byte again, since the old owner may have died before it could.
//	step     Epoch, Active: this rank has completed its first step in an epoch.
//	taken    From, Requests: rank From is lost, and these requests of it are reassigned. All ranks report the same requests.
//	         Epoch is the epoch of the previous step, or 0 on a rank that has just joined.
//	answer   Request, Answer: a full answer. Every rank reports all answers as soon as all prompts are answered.
//	done     Stats: the last event.
type Event = batch.Event

// Answer is a prompt's continuation: its bytes (Text), the hash of the logits that each came from (Hashes), and the summed
// routing weight of experts that had no live replica (Lost). If the model ends the text, Hashes has one more element than Text.
type Answer = batch.Answer

// Stats counts the work of one process. ExpertBytes is the size of its resident experts, and AllExperts that of all experts. Rows counts
// the expert rows of its own requests, of which RemoteRows ran on other ranks. Computed counts the rows that it computed for any rank.
// LinkBytes and SocketBytes count what it sent, Steps its forward passes, and Reruns the layers repeated after a loss.
type Stats = engine.Stats

// Placement returns the ranks that hold each expert. It is the same in every layer.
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

// Run answers all prompts as one rank of the world. The ranks then stay in the world, so that a replacement can still join, until end is
// closed on any of them. A nil end counts as closed. out is called on the caller's goroutine.
func Run(ctx context.Context, w *pg.World, m *model.Model, cfg Config, end <-chan struct{}, out func(Event)) error {
	b, err := cfg.batch(m)
	if err != nil {
		return err
	}
	return batch.Run(ctx, w, m.LLM(), b, batch.Bytes, end, out)
}

// Reference answers the prompts one after the other in this process, as the baseline for Run. It uses the same model code, but no scheduler
// and no communication. progress, if not nil, is called after each prompt.
func Reference(ctx context.Context, m *model.Model, cfg Config, progress func(done int)) ([]Answer, error) {
	b, err := cfg.batch(m)
	if err != nil {
		return nil, err
	}
	answers, _, err := batch.Reference(ctx, m.LLM(), b, batch.Bytes, progress)
	return answers, err
}
