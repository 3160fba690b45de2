// Package batch answers a fixed list of prompts on the engine, and reports progress as events. It works with any model and tokenizer. The
// demo runs it, and package serve wraps it for the byte model.
package batch

import (
	"context"
	"slices"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/engine"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/sample"
	"github.com/serry-project/serry/examples/moe/internal/sched"
	"github.com/serry-project/serry/pg"
)

// DefaultRows is the usual Config.Rows.
const DefaultRows = 32

// Config says what to answer. It must be equal on all ranks.
type Config struct {
	Prompts  [][]int32
	Max      int // the tokens to generate for each prompt; fewer if the model's context is full first
	Stop     []int32
	Sampling sample.Params // Stream is set to the prompt's index
	Replicas int
	Rows     int    // the most rows that one rank computes in a step
	Cores    int    // see engine.Config
	KVStore  string // see engine.Config
}

func (c *Config) spec(m *llm.Model, i int) sched.Spec {
	s := sched.Spec{ID: uint64(i), Prompt: c.Prompts[i], MaxTokens: min(c.Max, m.Context-len(c.Prompts[i])), Stop: c.Stop, Sampling: c.Sampling}
	s.Sampling.Stream = uint64(i)
	return s
}

// Decoder returns the text of a token.
type Decoder func(token int32) []byte

// Bytes is the Decoder of a model whose tokens are bytes.
func Bytes(token int32) []byte { return []byte{byte(token)} }

// Text returns the text of an output, to which stop tokens add nothing.
func (c *Config) Text(decode Decoder, tokens ...int32) (text []byte) {
	for _, t := range tokens {
		if !slices.Contains(c.Stop, t) {
			text = append(text, decode(t)...)
		}
	}
	return text
}

// Answer is the continuation of a prompt.
type Answer struct {
	Text   []byte   `json:"text"`
	Hashes []uint64 `json:"hashes"`    // for each token, including a final stop token: the hash of its logits
	Lost   float64  `json:"lost_mass"` // the total routing weight of experts that had no live replica
}

// Event reports the progress of Run. Its kinds are documented at serve.Event, which is an alias of it.
type Event struct {
	Kind     string            `json:"kind"`
	Rank     int               `json:"rank"`
	Step     uint64            `json:"step"`
	Time     int64             `json:"time"` // Unix nanoseconds
	Request  int               `json:"request,omitempty"`
	Pos      int               `json:"pos,omitempty"`
	Token    int               `json:"token,omitempty"`
	Hash     uint64            `json:"hash,omitempty"` // the hash of the logits that Token was sampled from
	Lost     float64           `json:"lost_mass,omitempty"`
	Epoch    uint64            `json:"epoch,omitempty"`
	From     int               `json:"from,omitempty"`
	Active   []int             `json:"active,omitempty"`
	Requests []int             `json:"requests,omitempty"`
	Answer   *Answer           `json:"answer,omitempty"`
	Restored []engine.Restored `json:"restored,omitempty"` // set for the kind "restored", which occurs only with Config.KVStore
	Stats    *engine.Stats     `json:"stats,omitempty"`
}

// Run answers all prompts as one rank of w. The ranks then stay in the world, so that a replacement can still join, until end is closed on
// any of them. A nil end counts as closed. out is called on the caller's goroutine.
func Run(ctx context.Context, w *pg.World, m *llm.Model, cfg Config, decode Decoder, end <-chan struct{}, out func(Event)) error {
	ec := engine.Config{
		Replicas: cfg.Replicas, Cores: cfg.Cores, KVStore: cfg.KVStore, Keep: true, DropMissing: true,
		Limits: sched.Limits{Rows: cfg.Rows, PrefillRows: cfg.Rows, PageTokens: 1, Rebalance: cfg.KVStore != ""},
	}
	for i := range cfg.Prompts {
		ec.Requests = append(ec.Requests, cfg.spec(m, i))
	}
	if end == nil {
		closed := make(chan struct{})
		close(closed)
		end = closed
	}
	o := &observer{cfg: &cfg, decode: decode, out: out, rank: w.Rank()}
	stats, err := engine.Run(ctx, w, m, ec, engine.Input{End: end}, o)
	if err == nil {
		o.emit(Event{Kind: "done", Stats: &stats})
	}
	return err
}

// Reference answers the prompts one after the other in this process, and also returns their tokens. progress may be nil.
func Reference(ctx context.Context, m *llm.Model, cfg Config, decode Decoder, progress func(done int)) ([]Answer, [][]int32, error) {
	answers, tokens := make([]Answer, len(cfg.Prompts)), make([][]int32, len(cfg.Prompts))
	for i := range cfg.Prompts {
		var err error
		if tokens[i], answers[i].Hashes, err = engine.Reference(ctx, m, cfg.spec(m, i)); err != nil {
			return nil, nil, err
		}
		answers[i].Text = cfg.Text(decode, tokens[i]...)
		if progress != nil {
			progress(i + 1)
		}
	}
	return answers, tokens, nil
}

// observer turns the engine's steps into events.
type observer struct {
	cfg         *Config
	decode      Decoder
	out         func(Event)
	rank        int
	step, epoch uint64
	answered    bool
}

func (o *observer) emit(e Event) {
	e.Rank, e.Step, e.Time = o.rank, o.step, time.Now().UnixNano()
	o.out(e)
}

func (o *observer) Scheduled(s *sched.State, p *engine.Planned) {
	o.step = s.Step
	for _, orphans := range p.Orphans {
		e := Event{Kind: "taken", Epoch: o.epoch, From: orphans.Rank}
		for _, id := range orphans.IDs {
			e.Requests = append(e.Requests, int(id))
		}
		o.emit(e)
	}
	for _, r := range p.Admitted {
		// The former owner may have died before it reported its last token.
		if pos := len(r.Output) - 1; pos >= 0 && r.Owner == o.rank {
			o.emit(Event{Kind: "token", Request: int(r.ID), Pos: pos, Token: int(r.Output[pos]), Hash: r.Hashes[pos]})
		}
	}
	if o.answered || !s.Done() {
		return
	}
	o.answered = true
	for _, r := range s.Requests {
		o.emit(Event{Kind: "answer", Request: int(r.ID), Answer: &Answer{o.cfg.Text(o.decode, r.Output...), r.Hashes, r.LostMass}})
	}
}

func (o *observer) Stepped(s *sched.State, r *engine.Report) {
	for _, t := range r.Tokens {
		if t.Owner == o.rank {
			o.emit(Event{Kind: "token", Request: int(t.Request), Pos: t.Pos, Token: int(t.Token), Hash: t.Hash, Lost: t.LostMass})
		}
	}
	if len(r.Restored) > 0 && o.cfg.KVStore != "" {
		o.emit(Event{Kind: "restored", Restored: slices.Clone(r.Restored)})
	}
	if r.Epoch != o.epoch {
		o.epoch = r.Epoch
		o.emit(Event{Kind: "step", Epoch: r.Epoch, Active: s.Active})
	}
}
