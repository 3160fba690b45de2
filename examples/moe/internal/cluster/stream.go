package cluster

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/engine"
	"github.com/serry-project/serry/examples/moe/internal/openai"
	"github.com/serry-project/serry/examples/moe/internal/sched"
)

// stream puts the tokens of one request in order. Every rank reports every token, through a pipe of its own, so tokens
// arrive several times and a replacement's may arrive early.
type stream struct {
	spec sched.Spec
	ctx  context.Context
	wake chan struct{} // signals a new token or an error to Next; its capacity is 1

	// The cluster's lock guards these.
	lastToken time.Time
	orphaned  bool

	mu     sync.Mutex
	tokens []engine.Token
	early  map[int]engine.Token
	read   int
	err    error
}

func newStream(ctx context.Context, spec sched.Spec) *stream {
	return &stream{spec: spec, ctx: ctx, wake: make(chan struct{}, 1), early: map[int]engine.Token{}, lastToken: time.Now()}
}

// add records a rank's report of a token. It returns how many tokens became readable, and whether the request's final token is among them.
// Two reports that disagree are an error, because the ranks no longer compute the same bits.
func (s *stream) add(t engine.Token) (added int, finished bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if t.Pos < len(s.tokens) {
		if have := s.tokens[t.Pos]; have.Token != t.Token || have.Hash != t.Hash {
			return 0, false, fmt.Errorf("ranks %d and %d computed different logits for token %d", have.Owner, t.Owner, t.Pos)
		}
		return 0, false, nil
	}
	s.early[t.Pos] = t
	for t, ok := s.early[len(s.tokens)]; ok; t, ok = s.early[len(s.tokens)] {
		delete(s.early, t.Pos)
		s.tokens = append(s.tokens, t)
		added, finished = added+1, t.Finish != sched.Unfinished
	}
	s.signal()
	return added, finished, nil
}

// fail ends the stream. Next returns err once it has delivered the tokens received so far.
func (s *stream) fail(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = err
	s.signal()
}

func (s *stream) signal() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// length returns the number of tokens in the prompt and the output.
func (s *stream) length() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.spec.Prompt) + len(s.tokens)
}

// resume returns the command that continues the request after the tokens received so far.
func (s *stream) resume() sched.Command {
	s.mu.Lock()
	defer s.mu.Unlock()
	spec := s.spec
	for _, t := range s.tokens {
		spec.Output = append(spec.Output, t.Token)
	}
	return sched.Command{Submit: &spec}
}

var finishReasons = map[sched.Finish]openai.FinishReason{sched.Stopped: openai.FinishStop, sched.Length: openai.FinishLength}

// Next implements openai.Stream.
func (s *stream) Next() (openai.Token, error) {
	for {
		s.mu.Lock()
		if s.read < len(s.tokens) {
			t := s.tokens[s.read]
			s.read++
			s.mu.Unlock()
			return openai.Token{ID: t.Token, Finish: finishReasons[t.Finish], Rank: t.Owner, LogitsHash: t.Hash}, nil
		}
		err := s.err
		s.mu.Unlock()
		if err != nil {
			return openai.Token{}, err
		}
		select {
		case <-s.wake:
		case <-s.ctx.Done():
			return openai.Token{}, context.Cause(s.ctx)
		}
	}
}
