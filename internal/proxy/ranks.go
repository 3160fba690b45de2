package proxy

import (
	"context"
	"net"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/kvevents"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// rank is the unit that the scheduler routes to: one data-parallel rank of one run of an engine. A decoder balances its ranks itself, so
// all of them share one rank value.
type rank struct {
	engine   *engine
	instance *policy.Instance
	life     context.Context // ends when the engine has died or restarted

	index, siblings int    // its index among the engine's ranks, and how many ranks the engine has
	number          int    // its number in the engine's whole deployment, as used in load reports and events
	header          string // the value of rankHeader that selects it; empty for none
	remote          string // Mooncake's transfer parameters that name it

	// Only this field changes after creation.
	refusesAborts atomic.Bool
}

// target returns the rank as the state machines know it.
func (r *rank) target() failover.Target {
	return failover.Target{Instance: r.engine.live, Rank: r.index}
}

// accountable returns the target against which the rank's errors count.
func (r *rank) accountable() failover.Target {
	return either(r.siblings > 1, r.target(), r.engine.whole())
}

// whole returns the target that stands for all of an engine's ranks.
func (e *engine) whole() failover.Target {
	return failover.Target{Instance: e.live, Rank: failover.AllRanks}
}

// runEnd is the cancellation cause of rank.life.
type runEnd struct {
	lastSeen time.Time // the start of the run's last successful health check
	replaced bool      // a new run already answers at the same address
}

func (*runEnd) Error() string { return "the instance has died or restarted" }

// beginRun records that an engine has started, with the engine ids of its ranks.
func (f *fleet) beginRun(ctx context.Context, e *engine, identity []string) {
	e.life, e.kill = context.WithCancelCause(ctx)
	e.identity = identity
}

// endRun forgets an engine's ranks with their caches, and ends the attempts that wait for them.
func (f *fleet) endRun(e *engine, replaced bool) {
	if e.identity != nil {
		f.setRanks(e, nil)
		e.kill(&runEnd{e.passed, replaced})
		e.identity = nil
	}
}

// rankNumbers returns the numbers of the ranks that the proxy routes to, given the numbers that the engine has reported.
func (e *engine) rankNumbers(reported []int) []int {
	mooncake := e.identity[0] != ""
	switch {
	case e.role == policy.Decode || len(reported) == 0 && !mooncake:
		return []int{0}
	case mooncake && len(reported) != len(e.identity):
		return upTo(len(e.identity))
	}
	return reported
}

func upTo(n int) []int {
	numbers := make([]int, n)
	for i := range numbers {
		numbers[i] = i
	}
	return numbers
}

// setRanks replaces an engine's ranks by ranks with the given numbers, unless it already has exactly those. Requests on the old ranks
// continue.
func (f *fleet) setRanks(e *engine, numbers []int) {
	if slices.EqualFunc(e.ranks, numbers, func(r *rank, number int) bool { return r.number == number }) {
		return
	}
	for _, r := range e.ranks {
		f.scheduler.Remove(r.instance)
		delete(f.ranks, r.instance)
		e.unsubscribe()
	}
	var subscribed context.Context
	subscribed, e.unsubscribe = context.WithCancel(e.life)
	e.ranks = nil
	for i, number := range numbers {
		r, name := &rank{engine: e, life: e.life, index: i, siblings: len(numbers), number: number}, e.URL
		if r.siblings > 1 {
			r.header = strconv.Itoa(i)
			name += "#" + r.header
		}
		if e.identity[0] != "" {
			r.header, r.remote = strconv.Itoa(i), remoteFields(e, e.identity[i])
		}
		r.instance = f.scheduler.Add(name, e.role)
		r.instance.Lockstep = e.Lockstep
		e.ranks, f.ranks[r.instance] = append(e.ranks, r), r
		if e.Events != 0 && e.role != policy.Decode {
			f.tasks.Go(func() { kvevents.Subscribe(subscribed, r.publishers(), &eventSink{fleet: f, instance: r.instance}) })
		} else if e.role != policy.Decode && f.scheduler.Store != nil {
			f.cfg.Log.Warn("the store's contents are estimated, because an instance has no KV events; add ?events=PORT to its URL", "instance", name)
		}
	}
}

// publishers returns the addresses at which a rank may publish its KV events. An engine adds the rank's number to its configured ports. If
// a server's ranks do not begin at 0, the instance's URL may name either the configured ports or the first rank's, so both are tried.
func (r *rank) publishers() []kvevents.Publisher {
	at := func(offset, only int) kvevents.Publisher {
		address := func(port int) string {
			if port == 0 {
				return ""
			}
			return net.JoinHostPort(r.engine.Host, strconv.Itoa(port+offset))
		}
		return kvevents.Publisher{Address: address(r.engine.Events), Replay: address(r.engine.Replay), Rank: only}
	}
	if r.index == r.number {
		return []kvevents.Publisher{at(r.index, kvevents.AnyRank)}
	}
	return []kvevents.Publisher{at(r.index, r.number), at(r.number, r.number)}
}

// eventSink is the kvevents.Sink that applies a rank's KV events to its prefix index.
type eventSink struct {
	fleet    *fleet
	instance *policy.Instance
	warned   time.Time
}

func (s *eventSink) Reset(connected bool) {
	s.fleet.mu.Lock()
	defer s.fleet.mu.Unlock()
	s.instance.Index.Reset(connected)
}

func (s *eventSink) Apply(events []prefix.Event) {
	for i := range events {
		s.fleet.mu.Lock()
		applied := s.instance.Index.Apply(&events[i])
		if pool := s.fleet.scheduler.Store; pool != nil && events[i].Kind == prefix.Stored {
			pool.Learn(events[i].Hashes)
		}
		s.fleet.mu.Unlock()
		s.fleet.metrics.events.WithLabelValues(either(applied, "applied", "ignored")).Inc()
	}
}

func (s *eventSink) Gap(recovered bool) {
	s.fleet.metrics.gaps.WithLabelValues(either(recovered, "replayed", "reset")).Inc()
}

func (s *eventSink) Failed(err error) {
	if time.Since(s.warned) > time.Minute {
		s.warned = time.Now()
		s.fleet.cfg.Log.Warn("cannot follow KV events", "instance", s.instance.Name, "error", err)
	}
}
