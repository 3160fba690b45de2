package policy

import (
	"slices"

	"github.com/serry-project/serry/internal/proxy/cost"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// Role is what an instance does.
type Role string

// The roles. A Scheduler has either only Plain instances, or only Prefill and Decode instances.
const (
	Prefill Role = "prefill"
	Decode  Role = "decode"
	Plain   Role = "plain" // both phases
)

// Model is one instance's cost model. While the instance has too few observations, or only old ones, it is a copy of the model
// of all instances. So a new instance starts from its peers' speed, and one that was slow once is tried again.
type Model struct {
	cost.Model
	pool     *cost.Model
	own      int     // the number of this instance's own observations
	observed float64 // the time of the last observation
}

func (m *Model) refresh(now float64) {
	if now-m.observed > modelLifetime {
		m.own = 0
	}
	if m.own < minObservations {
		m.Model = *m.pool
	}
}

func (m *Model) observe(now float64, t cost.Terms, seconds float64) {
	m.pool.Observe(t, seconds)
	m.Observe(t, seconds)
	m.own, m.observed = m.own+1, now
}

// Instance is an engine, or one data-parallel rank of it. The caller sets Ready and Suspect, and feeds Index.
type Instance struct {
	Name    string
	Role    Role
	Ready   bool   // it takes new requests
	Suspect bool   // it is used only if no other instance is ready
	Weights string // names its version; an instance without one pairs with any
	Index   *prefix.Index

	Lockstep string // if not empty, it makes each step together with the instances that have the same name here

	PrefillModel, StepModel Model

	queue        prefillQueue
	batch        decodeBatch
	sendingUntil float64 // when it will have finished sending the prefixes that other instances fetch from it
}

// Queued returns the number of requests that wait for their prefill or are in it.
func (in *Instance) Queued() int { return len(in.queue.tickets) }

// Decoding returns the number of requests that generate tokens.
func (in *Instance) Decoding() int { return in.batch.size }

// Backlog returns the predicted time until the queued prefills are done.
func (in *Instance) Backlog(now float64) float64 { return in.PrefillModel.Predict(in.ahead(now)) }

// ahead returns the work that is left in the queue.
func (in *Instance) ahead(now float64) cost.Terms {
	q := &in.queue
	if len(q.tickets) == 0 {
		return q.othersWork
	}
	head := q.tickets[0].work
	return q.work.Plus(-min(1, (now-q.since)/in.PrefillModel.Predict(head)), head).Plus(1, q.othersWork)
}

// prefillQueue holds an instance's requests whose prefill has not finished, in order of arrival.
type prefillQueue struct {
	tickets []*Ticket
	work    cost.Terms
	tokens  int
	since   float64 // when the prefill of the first request began

	others     others
	othersWork cost.Terms
}

func (q *prefillQueue) add(now float64, t *Ticket) {
	if len(q.tickets) == 0 {
		q.since, q.work = now, cost.Terms{}
	}
	q.tickets, q.work, q.tokens = append(q.tickets, t), q.work.Plus(1, t.work), q.tokens+t.Tokens
}

func (q *prefillQueue) remove(now float64, t *Ticket) {
	if i := slices.Index(q.tickets, t); i == 0 {
		q.tickets[0] = nil
		q.tickets, q.since = q.tickets[1:], now
	} else {
		q.tickets = slices.Delete(q.tickets, i, i+1)
	}
	q.work, q.tokens = q.work.Plus(-1, t.work), q.tokens-t.Tokens
}

// stay is the predicted interval during which a request runs on a decoder.
type stay struct {
	begin, end float64
	tokens     int
	running    bool
	ticket     *Ticket
}

// decodeBatch holds the requests that a decoder runs, or that are assigned to it and still in their prefill.
type decodeBatch struct {
	stays        []stay
	size, tokens int        // the number of running requests, and their context tokens
	integral     cost.Terms // the step's terms, integrated over time up to updated
	updated      float64
	others       others
}

// step returns the terms of a decode step with size requests and tokens context tokens from this scheduler, plus other clients' load.
func (b *decodeBatch) step(size, tokens int) cost.Terms {
	return cost.Step(size+b.others.requests, tokens+b.others.tokens)
}

func (b *decodeBatch) add(s stay) {
	s.ticket.slot = len(b.stays)
	b.stays = append(b.stays, s)
}

func (b *decodeBatch) advance(now float64) {
	b.integral, b.updated = b.integral.Plus(now-b.updated, b.step(b.size, b.tokens)), now
}

func (b *decodeBatch) start(now float64, t *Ticket) {
	b.advance(now)
	s := &b.stays[t.slot]
	s.begin, s.end, s.running = now, now+s.end-s.begin, true
	b.size, b.tokens = b.size+1, b.tokens+s.tokens
}

func (b *decodeBatch) remove(now float64, t *Ticket) {
	if s := &b.stays[t.slot]; s.running {
		b.advance(now)
		b.size, b.tokens = b.size-1, b.tokens-s.tokens
	}
	last := len(b.stays) - 1
	b.stays[last].ticket.slot = t.slot
	b.stays[t.slot], b.stays[last] = b.stays[last], stay{}
	b.stays = b.stays[:last]
}

// ends returns when a request is predicted to end. A request that has outlasted its prediction is expected to run for half of its elapsed
// time more.
func (s *stay) ends(now float64) float64 {
	if s.end > now {
		return s.end
	}
	return now + (now-s.begin)/2
}

func (s *stay) overlaps(now, begin, end float64) bool { return s.begin <= end && s.ends(now) >= begin }

// during returns the number of requests that are predicted to run at any time between begin and end, and their total tokens.
func (b *decodeBatch) during(now, begin, end float64) (size, tokens int) {
	for i := range b.stays {
		if s := &b.stays[i]; s.overlaps(now, begin, end) {
			size, tokens = size+1, tokens+s.tokens
		}
	}
	return size, tokens
}
