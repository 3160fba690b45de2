// Package sched makes the serving engine's scheduling decisions: which rank owns a request, which rows a step computes, and which replica
// of an expert computes a row.
//
// It is deterministic and does no I/O. Every rank holds a copy of the State and applies the same calls to it in the same order, so all
// ranks know the whole schedule without exchanging it.
package sched

import (
	"bytes"
	"encoding/gob"
	"errors"
	"fmt"
	"slices"

	"github.com/serry-project/serry/examples/moe/internal/sample"
)

// Spec is a request as its client describes it.
type Spec struct {
	ID        uint64
	Prompt    []int32
	Output    []int32 // tokens that were generated before the request was submitted; they count towards MaxTokens
	MaxTokens int
	Stop      []int32 // a sampled token in this list is the last one
	Sampling  sample.Params
}

// Check returns an error if a model with this vocabulary and context length cannot run the request.
func (s *Spec) Check(vocab, context int) error {
	unknown := func(t int32) bool { return t < 0 || int(t) >= vocab }
	switch {
	case len(s.Prompt) == 0:
		return errors.New("the prompt is empty")
	case s.MaxTokens <= len(s.Output):
		return fmt.Errorf("the limit of %d new tokens leaves nothing to generate", s.MaxTokens)
	case s.MaxTokens > context-len(s.Prompt):
		return fmt.Errorf("%d prompt tokens and %d new tokens exceed the context of %d", len(s.Prompt), s.MaxTokens, context)
	case slices.ContainsFunc(s.Prompt, unknown) || slices.ContainsFunc(s.Output, unknown):
		return fmt.Errorf("a token is outside the vocabulary of %d", vocab)
	}
	return nil
}

// Finish is the reason why a request ended.
type Finish uint8

// The values of Finish.
const (
	Unfinished Finish = iota
	Stopped           // a stop token was sampled
	Length            // MaxTokens was reached
)

// Queued is the Owner of a request that waits for a rank.
const Queued = -1

// Request is a Spec and its progress. Output grows as tokens are agreed.
type Request struct {
	Spec
	Owner  int // the rank that holds its KV cache, or Queued
	Cached int // positions in that cache
	Finish Finish

	// Lost is the number of positions in a KV cache that the request has lost, and is reset by its next token. While Restoring is true, its
	// owner fetches the store's copy of that cache, and the request gets no rows.
	Lost      int
	Restoring bool

	// With State.Keep, Hashes has the hash of each token's logits, and LostMass is the total routing weight of experts that were missing.
	Hashes   []uint64
	LostMass float64
}

// Len returns the number of tokens in the prompt and the output.
func (r *Request) Len() int { return len(r.Prompt) + len(r.Output) }

// Token returns the token at a position of the prompt followed by the output.
func (r *Request) Token(pos int) int32 {
	if pos < len(r.Prompt) {
		return r.Prompt[pos]
	}
	return r.Output[pos-len(r.Prompt)]
}

// Running reports whether the request has an owner and needs more tokens.
func (r *Request) Running() bool { return r.Finish == Unfinished && r.Owner != Queued }

func (r *Request) requeue() {
	r.Owner, r.Cached, r.Lost, r.Restoring = Queued, 0, max(r.Lost, r.Cached), false
}

// Restored ends a request's Restoring, and records how many positions its owner's cache now holds. positions must be less than Len.
func (r *Request) Restored(positions int) { r.Cached, r.Restoring = positions, false }

// State is what all ranks agree on between two steps.
type State struct {
	Step     uint64
	Applied  uint64     // number of commands applied
	Ending   bool       // some rank was told to end once all requests are finished
	Keep     bool       // finished requests stay in Requests, with their hashes
	Joined   bool       // a rank has joined since the last Schedule
	Active   []int      // live ranks, ascending
	Requests []*Request // in order of arrival
}

// Command is an input to the State. One of its fields is set.
type Command struct {
	Submit *Spec   `json:",omitempty"`
	Cancel *uint64 `json:",omitempty"` // the ID of a request; it may have finished already
}

// Apply runs the next command.
func (s *State) Apply(c Command) {
	s.Applied++
	if c.Submit != nil {
		s.Add(*c.Submit)
	}
	if c.Cancel != nil {
		s.Requests = slices.DeleteFunc(s.Requests, func(r *Request) bool { return r.ID == *c.Cancel })
	}
}

// Add queues a request that has passed Check.
func (s *State) Add(spec Spec) {
	spec.Output = slices.Clone(spec.Output)
	r := &Request{Spec: spec, Owner: Queued}
	if len(r.Output) > 0 { // a request with output is being resubmitted after all ranks have died
		r.Lost = r.Len() - 1
	}
	s.Requests = append(s.Requests, r)
}

// Orphans are the requests whose KV caches were lost with a rank.
type Orphans struct {
	Rank int      `json:"rank"`
	IDs  []uint64 `json:"requests"`
}

// SetActive records the live ranks; those in joined are new processes. Requests whose owner has died or been replaced return to their
// original place in the queue, and no other request moves. SetActive returns those requests, grouped by former owner in ascending order.
func (s *State) SetActive(active, joined []int) (orphans []Orphans) {
	for _, rank := range s.Active {
		if slices.Contains(active, rank) && !slices.Contains(joined, rank) {
			continue
		}
		o := Orphans{Rank: rank}
		for _, r := range s.Requests {
			if r.Running() && r.Owner == rank {
				r.requeue()
				o.IDs = append(o.IDs, r.ID)
			}
		}
		if len(o.IDs) > 0 {
			orphans = append(orphans, o)
		}
	}
	s.Active, s.Joined = active, s.Joined || len(joined) > 0
	return orphans
}

// Result is the token that an owner sampled after a chunk.
type Result struct {
	Token    int32
	Hash     uint64  // the hash of the logits that Token was sampled from
	LostMass float64 // routing weight of missing experts since the previous token
}

// Commit records that a chunk's owner computed it. res is used only if the chunk Samples.
func (s *State) Commit(c Chunk, res Result) {
	r := c.Request
	r.Cached = c.To
	if !c.Samples {
		return
	}
	r.Output, r.Lost = append(r.Output, res.Token), 0
	if s.Keep {
		r.Hashes, r.LostMass = append(r.Hashes, res.Hash), r.LostMass+res.LostMass
	}
	switch {
	case slices.Contains(r.Stop, res.Token):
		r.Finish = Stopped
	case len(r.Output) >= r.MaxTokens:
		r.Finish = Length
	}
	if r.Finish != Unfinished && !s.Keep {
		s.Requests = slices.DeleteFunc(s.Requests, func(x *Request) bool { return x == r })
	}
}

// Done reports whether no request needs another token.
func (s *State) Done() bool {
	return !slices.ContainsFunc(s.Requests, func(r *Request) bool { return r.Finish == Unfinished })
}

// Encode appends the state to b, for a replacement to Decode.
func (s *State) Encode(b []byte) []byte {
	buf := bytes.NewBuffer(b)
	if err := gob.NewEncoder(buf).Encode(s); err != nil {
		panic(err) // only a type that gob cannot encode fails here
	}
	return buf.Bytes()
}

// Decode reads what Encode wrote, and checks it against the model's vocabulary and context length.
func Decode(b []byte, vocab, context int) (*State, error) {
	s := new(State)
	if err := gob.NewDecoder(bytes.NewReader(b)).Decode(s); err != nil {
		return nil, fmt.Errorf("the scheduler state is corrupt: %w", err)
	}
	if len(s.Active) == 0 {
		return nil, errors.New("the scheduler state has no live rank")
	}
	for _, r := range s.Requests {
		if r.Finish != Unfinished {
			continue
		}
		if err := r.Check(vocab, context); err != nil {
			return nil, fmt.Errorf("request %d in the scheduler state: %w", r.ID, err)
		}
		if r.Cached < 0 || r.Cached >= r.Len() || r.Owner != Queued && !slices.Contains(s.Active, r.Owner) {
			return nil, fmt.Errorf("request %d in the scheduler state has %d of %d tokens cached on rank %d", r.ID, r.Cached, r.Len(), r.Owner)
		}
	}
	return s, nil
}
