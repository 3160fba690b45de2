package policy

import (
	"math"
	"math/rand/v2"
	"slices"

	"github.com/serry-project/serry/internal/proxy/cost"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// Scheduler holds the instances and the requests in flight. One goroutine at a time may use it.
type Scheduler struct {
	Store *prefix.Pool // the shared store's contents according to its events; nil until FollowStore

	cfg        Config
	prefillers []*Instance // includes the Plain instances
	decoders   []*Instance // includes the Plain instances
	store      Instance    // a placeholder that stands for the store as the source of a fetch
	stored     *prefix.LRU

	prefill, handover, step *cost.Model // cost models fitted to all instances together

	budget, refilled float64
	output           float64 // moving average of output tokens
	typical          typical
	turn             int
	random           *rand.Rand
	pool, decodePool []*Instance // scratch
	matching         []*Instance // scratch
	stays            []stay      // scratch

	leastLoads map[string]float64 // scratch, by lockstep group
}

// New returns a scheduler without instances.
func New(cfg Config) *Scheduler {
	return &Scheduler{cfg: cfg, store: Instance{Name: "store"}, stored: prefix.NewLRU(cfg.StoreTokens / cfg.Block),
		prefill: cost.NewModel(prefillFloor), handover: cost.NewModel(prefillFloor), step: cost.NewModel(stepFloor),
		budget: cfg.Budget * budgetBurst, output: initialOutput, random: rand.New(rand.NewPCG(cfg.Seed, 0)),
		leastLoads: map[string]float64{}}
}

// Add adds an instance, which is not ready yet.
func (s *Scheduler) Add(name string, role Role) *Instance {
	in := &Instance{Name: name, Role: role, Index: prefix.NewIndex(s.cfg.CacheTokens / s.cfg.Block),
		PrefillModel: Model{Model: *s.prefill, pool: s.prefill}, StepModel: Model{Model: *s.step, pool: s.step}}
	if role != Decode {
		s.prefillers = append(s.prefillers, in)
	}
	if role != Prefill {
		s.decoders = append(s.decoders, in)
	}
	return in
}

// Remove removes an instance. Its tickets stay valid.
func (s *Scheduler) Remove(in *Instance) {
	same := func(other *Instance) bool { return other == in }
	s.prefillers, s.decoders = slices.DeleteFunc(s.prefillers, same), slices.DeleteFunc(s.decoders, same)
}

// Ready reports whether there are instances for both phases of a request.
func (s *Scheduler) Ready() bool {
	ready := func(in *Instance) bool { return in.Ready }
	return slices.ContainsFunc(s.prefillers, ready) && slices.ContainsFunc(s.decoders, ready)
}

// Request is what the scheduler needs to know about a request.
type Request struct {
	Prompt     prefix.Prompt // the scheduler keeps a reference to its keys
	Tokens     int           // the length of the prompt
	MaxOutput  int           // 0 if unknown
	DecodeOnly bool          // the decoder computes the prompt itself
	Begun      bool          // the client has part of the answer, so no objective rejects it
	Exclude    []*Instance   // never used
	Stored     []*Instance   // these can load all of the request's blocks from a store, so they are preferred

	Doubts map[*Instance]Doubt // an instance is used only if none with less doubt is ready
}

// Doubt records why the request would rather not use an instance.
func (r *Request) Doubt(in *Instance, d Doubt) {
	if r.Doubts == nil {
		r.Doubts = map[*Instance]Doubt{}
	}
	r.Doubts[in] = d
}

// Doubt is why a request would rather not use an instance. Any Level outweighs any Crowd.
type Doubt struct{ Level, Crowd int }

// Refusal is why a request was not admitted.
type Refusal string

// The refusals.
const (
	NoInstance Refusal = "no_instance"
	MissesTTFT Refusal = "ttft"
	MissesTBT  Refusal = "tbt"
)

// Decision is the outcome of Route, with its reasons.
type Decision struct {
	Routing    Routing `json:"policy"`
	Fallback   bool    `json:"fallback,omitempty"` // a cost model was too wrong to be used
	Refusal    Refusal `json:"rejected,omitempty"`
	Unpaired   bool    `json:"unpaired,omitempty"`      // the prefillers have other weights than the decoders
	RetryAfter float64 `json:"retry_after_s,omitempty"` // when the same request would be admitted, if no others arrive

	Prefill    PrefillOption   `json:"prefill,omitzero"`
	Decode     DecodeOption    `json:"decode,omitzero"`
	Prefillers []PrefillOption `json:"prefill_options,omitempty"`
	Decoders   []DecodeOption  `json:"decode_options,omitempty"`
}

// Ticket is an admitted request. The caller must end it with Finish.
type Ticket struct {
	Prefiller, Decoder *Instance // Prefiller is nil for a request that is DecodeOnly
	Source             *Instance // the instance from which Prefiller fetches a prefix, or nil
	Tokens             int

	phase    phase
	routed   *prefix.Routed
	work     cost.Terms // the work of its own prefill
	path     cost.Terms // work plus the work that was queued ahead of it
	since    float64    // when its phase began
	integral cost.Terms // the decoder's decodeBatch.integral when decoding began
	slot     int        // its index in the decoder's stays
}

// phase is how far an admitted request has come.
type phase uint8

const (
	prefilling phase = iota
	handingOver
	decoding
	finished
)

// eligible returns the ready, non-excluded instances of the best class, using the memory of into. In order of importance, it prefers
// instances with a lower Doubt.Level, that are not suspect, that are in r.Stored, and with a lower Doubt.Crowd.
func eligible(into, all []*Instance, r *Request) []*Instance {
	const maxCrowd = 1 << 20
	into, least := into[:0], math.MaxInt
	for _, in := range all {
		given := r.Doubts[in]
		doubt := 4 * given.Level
		if in.Suspect {
			doubt += 2
		}
		if !slices.Contains(r.Stored, in) {
			doubt++
		}
		doubt = doubt*maxCrowd + min(given.Crowd, maxCrowd-1)
		if !in.Ready || doubt > least || slices.Contains(r.Exclude, in) {
			continue
		}
		if doubt < least {
			into, least = into[:0], doubt
		}
		into = append(into, in)
	}
	return into
}

// refresh brings a pool's models up to date, and reports whether their mean error is small enough to trust them.
func (s *Scheduler) refresh(now float64, pool []*Instance, model func(*Instance) *Model) bool {
	sum := 0.0
	for _, in := range pool {
		m := model(in)
		m.refresh(now)
		sum += m.Error()
	}
	return sum <= s.cfg.MaxError*float64(len(pool))
}

func prefillModel(in *Instance) *Model { return &in.PrefillModel }
func stepModel(in *Instance) *Model    { return &in.StepModel }

// Route chooses the instances for a request. The ticket is nil if the decision is a refusal.
func (s *Scheduler) Route(now float64, r *Request) (Decision, *Ticket) {
	d := Decision{Routing: s.cfg.Routing}
	s.pool, s.decodePool = eligible(s.pool, s.partnered(r), r), eligible(s.decodePool, s.decoders, r)
	if len(s.decodePool) == 0 || len(s.pool) == 0 && !r.DecodeOnly {
		d.Refusal = NoInstance
		d.Unpaired = len(s.decodePool) > 0 && len(eligible(s.pool, s.prefillers, r)) > 0
		return d, nil
	}
	s.turn++
	s.budget, s.refilled = min(s.budget+(now-s.refilled)*s.cfg.Budget, s.cfg.Budget*budgetBurst), now
	output := s.output
	if r.MaxOutput > 0 {
		output = min(output, float64(r.MaxOutput))
	}
	trustPrefill, trustStep := s.refresh(now, s.pool, prefillModel), s.refresh(now, s.decodePool, stepModel)
	d.Fallback = !trustPrefill || !trustStep

	decoders := s.decodePool
	if !r.DecodeOnly {
		d.Prefillers = s.prefillOptions(now, r, output, trustPrefill)
		d.Prefill = d.Prefillers[s.choosePrefill(d.Prefillers, output)]
		if in := d.Prefill.instance; in.Role == Plain {
			decoders = append(decoders[:0], in)
		} else if in.Weights != "" {
			decoders = eligible(decoders, s.partners(in), r)
		}
	}
	begin := now + d.Prefill.TTFT
	d.Decoders = s.decodeOptions(now, begin, decoders, r.Tokens, output, trustStep)
	d.Decode = d.Decoders[s.chooseDecode(d.Decoders)]

	if s.cfg.Rejection != Never && trustPrefill && !r.DecodeOnly && !r.Begun {
		s.checkTTFT(&d)
	}
	if d.Refusal == "" && trustStep && !r.Begun {
		switch in := d.Decode.instance; s.cfg.Rejection {
		case Early:
			d.Refusal, d.RetryAfter = s.checkTBT(now, in, r.Tokens, now, running)
		case Predictive:
			d.Refusal, d.RetryAfter = s.checkTBT(now, in, r.Tokens, begin, func(x *stay) bool { return x.overlaps(now, begin, begin+output*d.Decode.TBT) })
		}
	}
	if d.Refusal != "" {
		return d, nil
	}
	return d, s.admit(now, r, &d, output)
}

// choose returns the index of the option with the lowest score, and breaks ties round-robin. Random and RoundRobin ignore the scores.
func (s *Scheduler) choose(n int, score func(int) float64) int {
	if s.cfg.Routing == Random {
		return s.random.IntN(n)
	}
	best := s.turn % n
	if s.cfg.Routing == RoundRobin {
		return best
	}
	for k := 1; k < n; k++ {
		if i := (s.turn + k) % n; score(i) < score(best) {
			best = i
		}
	}
	return best
}

func (s *Scheduler) admit(now float64, r *Request, d *Decision, output float64) *Ticket {
	p := &d.Prefill
	t := &Ticket{Prefiller: p.instance, Decoder: d.Decode.instance, Source: p.source, Tokens: r.Tokens, since: now, phase: handingOver}
	if in := t.Prefiller; in != nil {
		t.phase, t.work, t.routed = prefilling, cost.Prefill(r.Tokens, p.Cached+p.Fetched, p.Fetched), in.Index.Route(r.Prompt)
		t.path = in.ahead(now).Plus(1, t.work)
		in.queue.add(now, t)
		s.typical.observe(t)
	}
	if t.Source != nil {
		s.budget -= float64(p.Fetched)
		t.Source.sendingUntil = max(t.Source.sendingUntil, now) + cost.FetchPerToken*float64(p.Fetched)
	}
	begin := now + p.TTFT
	t.Decoder.batch.add(stay{begin: begin, end: begin + output*d.Decode.TBT, tokens: r.Tokens + int(output/2), ticket: t})
	return t
}

// Prefilled records the end of a request's prefill. If measured is false, the time is a guess and the model does not learn from
// it. With late rejection it may return a refusal and the time to wait; the caller then finishes the ticket.
func (s *Scheduler) Prefilled(now float64, t *Ticket, measured bool) (Refusal, float64) {
	if t.phase != prefilling {
		return "", 0
	}
	in := t.Prefiller
	in.queue.remove(now, t)
	in.Index.Computed(now, t.routed)
	if s.cfg.Fetch {
		s.stored.Use(t.routed.Keys)
	}
	if measured {
		in.PrefillModel.observe(now, t.path, now-t.since)
	}
	t.phase, t.routed, t.since = handingOver, nil, now
	if s.cfg.Rejection == Late && in.Role != Plain && t.Decoder.StepModel.Error() <= s.cfg.MaxError {
		return s.checkTBT(now, t.Decoder, t.Tokens, now, running)
	}
	return "", 0
}

// Decoding records that a request has begun to generate tokens. It must follow Prefilled.
func (s *Scheduler) Decoding(now float64, t *Ticket) {
	if t.phase == handingOver {
		if took := now - t.since; t.Prefiller != nil && t.Decoder.Role == Decode && took > 0 {
			s.handover.Observe(cost.Handover(t.Tokens), took)
		}
		t.Decoder.batch.start(now, t)
		t.phase, t.since, t.integral = decoding, now, t.Decoder.batch.integral
	}
}

// Finish ends a request in any phase. output is the number of tokens that it generated, or 0 if it failed.
func (s *Scheduler) Finish(now float64, t *Ticket, output int) {
	switch t.phase {
	case finished:
		return
	case prefilling:
		t.Prefiller.queue.remove(now, t)
		t.Prefiller.Index.Abandoned(t.routed)
	}
	b := &t.Decoder.batch
	b.remove(now, t)
	if output > 0 {
		s.output += 0.02 * (float64(output) - s.output)
	}
	if took := now - t.since; t.phase == decoding && t.Prefiller != nil && output > 1 && took > 0 {
		t.Decoder.StepModel.observe(now, cost.Terms{}.Plus(1/took, b.integral.Plus(-1, t.integral)), took/float64(output-1))
	}
	t.phase, t.routed = finished, nil
}
