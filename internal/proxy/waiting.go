package proxy

import (
	"context"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/policy"
)

// sleeper is a call's place among the fleet's waiters.
type sleeper struct {
	failover.Waiter[modelNames]
	timer *time.Timer
}

// enlist makes the call a waiter. The caller holds the fleet's lock, and then calls sleep.
func (c *call) enlist(now time.Time) {
	if c.sleeper == nil {
		timer := time.NewTimer(time.Hour)
		c.sleeper = &sleeper{timer: timer, Waiter: failover.Waiter[modelNames]{
			Request: &c.course, Model: c.request.names, Light: c.api.prompt == nil,
			Alarm: func(at time.Time) { timer.Reset(time.Until(at)) },
		}}
	}
	c.sleeper.timer.Stop()
	c.proxy.fleet.waiters.Add(now, &c.sleeper.Waiter)
}

// sleep returns nil when the call's next step may have changed.
func (c *call) sleep(ctx context.Context) *failure {
	p := c.proxy
	defer p.fleet.decide(func(time.Time) { p.fleet.waiters.Remove(&c.sleeper.Waiter) })
	select {
	case <-c.sleeper.timer.C:
		return nil
	case <-p.serving.Done():
		return stopping()
	case <-ctx.Done():
		return p.ended(ctx.Err())
	}
}

// supply counts the engines that could serve a model, now or after their return. The caller holds the lock.
func (f *fleet) supply(names modelNames) (s failover.Supply) {
	unfit := f.unfit(f.listedName(names))
	for _, e := range f.engines {
		switch count := either(e.role == policy.Prefill, &s.Prefillers, &s.Decoders); {
		case slices.Contains(unfit, e):
		case e.ready():
			count.Ready++
		case e.paused():
			count.Paused++
		case !e.offer.Leaving && !e.lockedOut:
			count.Down++
		}
	}
	return s
}

// published is what the waiters last learned of an engine.
type published struct {
	summary          liveness.Summary
	abilities        abilities
	models, adapters []string
}

// abilities are the facts, besides its state and its models, that decide which calls an engine can take.
type abilities struct {
	drain                                   drainState
	ranks, maxLength                        int
	weights                                 string
	replays, checksState, wrapsAll, sglang  bool
	refusesKey, lockedOut, tolerant, listed bool
}

// tellWaiters wakes the calls that an engine's changes concern. The caller holds the lock.
func (f *fleet) tellWaiters(now time.Time, e *engine) {
	before := e.published
	e.published = published{summary: e.live.Summary(), models: e.offer.Models, adapters: e.offer.Adapters, abilities: abilities{
		drain: e.drain, ranks: len(e.ranks), maxLength: e.maxLength,
		replays: e.replays, checksState: e.checksState, wrapsAll: e.wrapsAll, sglang: e.sglang.Load(),
		refusesKey: e.refusesKey, lockedOut: e.lockedOut, tolerant: e.faultTolerant, listed: e.listed > 0,
	}}
	if len(e.ranks) > 0 {
		e.published.abilities.weights = e.ranks[0].instance.Weights
	}
	sameModels := slices.Equal(before.models, e.offer.Models) && slices.Equal(before.adapters, e.offer.Adapters)
	f.waiters.Observe(now, e.live, before.summary, !sameModels || before.abilities != e.published.abilities)
}

func (f *fleet) waiting() int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return int64(f.waiters.Len())
}
