package policy

import (
	"slices"

	"github.com/serry-project/serry/internal/proxy/cost"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// Role is what an instance does.
type Role string

// The roles. A Scheduler has either plain instances or the other two kinds.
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
	own      int     // observations
	observed float64 // the time of the last one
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
	Ready   bool // it takes new requests
	Suspect bool // it is used only if no other one is ready
	Index   *prefix.Index

	PrefillModel, StepModel Model

	queue        prefillQueue
	batch        decodeBatch
	sendingUntil float64 // when it will have sent the prefixes that others fetch from it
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

// prefillQueue is the requests whose prefill has not finished, in the order of their arrival.
type prefillQueue struct {
	tickets []*Ticket
	work    cost.Terms
	tokens  int
	since   float64 // when the first one began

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

// stay is a request's predicted time on a decoder.
type stay struct {
	begin, end float64
	tokens     int
	running    bool
	ticket     *Ticket
}

// decodeBatch is the requests that a decoder runs or has been promised.
type decodeBatch struct {
	stays        []stay
	size, tokens int        // of the running ones
	integral     cost.Terms // of the step's terms over time
	updated      float64
	others       others
}

// step returns the terms of a step with some of the scheduler's requests, beside those of others.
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

// ends returns when a request is predicted to end. One that has outlived its prediction gets half as long again.
func (s *stay) ends(now float64) float64 {
	if s.end > now {
		return s.end
	}
	return now + (now-s.begin)/2
}

func (s *stay) overlaps(now, begin, end float64) bool { return s.begin <= end && s.ends(now) >= begin }

// during returns the requests, and their tokens, that are predicted to run at some time from begin to end.
func (b *decodeBatch) during(now, begin, end float64) (size, tokens int) {
	for i := range b.stays {
		if s := &b.stays[i]; s.overlaps(now, begin, end) {
			size, tokens = size+1, tokens+s.tokens
		}
	}
	return size, tokens
}
