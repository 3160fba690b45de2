package proxy

import (
	"context"
	"slices"
	"sync"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

// The local tokenizer is compared with the engine's for the first firstChecks requests of each kind, and then for one in checkEvery.
const (
	firstChecks = 4
	checkEvery  = 64
)

// promptKind is a class of requests that the local tokenizer gets either all right or all wrong. Its values never come from a client.
type promptKind struct {
	model string // the model's name as the engine lists it
	chat  bool
}

// tokenChecks records for which kinds of requests the local tokenizer may be used. A tokenizer folder from another model or revision, or
// with another chat template, would otherwise produce prefix keys that match no KV event.
type tokenChecks struct {
	mu    sync.Mutex
	uses  map[promptKind]int
	wrong map[promptKind]bool
}

func newTokenChecks() *tokenChecks {
	return &tokenChecks{uses: map[promptKind]int{}, wrong: map[promptKind]bool{}}
}

func (t *tokenChecks) trusts(kind promptKind) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return !t.wrong[kind]
}

// sample counts a use, and reports whether to check it.
func (t *tokenChecks) sample(kind promptKind) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.uses[kind]++
	return t.uses[kind] <= firstChecks || t.uses[kind]%checkEvery == 0
}

// distrust marks the local tokenizer as wrong for a kind. It returns false if it was marked already.
func (t *tokenChecks) distrust(kind promptKind) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	first := !t.wrong[kind]
	t.wrong[kind] = true
	return first
}

// checkTokens compares the local tokens of a sampled request with an engine's. It runs in the background, so that a slow engine does not
// delay the request. If the engine returns no tokens, the check is skipped.
func (c *call) checkTokens(kind promptKind, at *rank, local []int32) {
	p := c.proxy
	if at == nil || len(local) < prefix.Block || !p.tokenChecks.sample(kind) {
		return
	}
	local = slices.Clone(local)
	header := p.engineHeader(at.engine, c.http.Header, c.id)
	c.holders.Add(1)
	go func() {
		defer c.release()
		theirs, err := c.tokenizeAt(context.Background(), at, header)
		if err != nil {
			return
		}
		equal := slices.Equal(local, theirs)
		p.metrics.tokenChecks.WithLabelValues(either(equal, "equal", "different")).Inc()
		if !equal && p.tokenChecks.distrust(kind) {
			p.cfg.Log.Warn("--tokenizer gives other tokens than the engine, so the proxy now asks the engine; check the folder's model and chat template",
				"model", kind.model, "route", c.api.path, "request", c.id, "tokens", len(local), "engine_tokens", len(theirs))
		}
	}()
}
