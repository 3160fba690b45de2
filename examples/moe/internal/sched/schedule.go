package sched

import "slices"

// Limits bound what one rank does and holds.
type Limits struct {
	Rows        int // rows in a step, and so running requests
	PrefillRows int // of Rows, those for prompts and lost KV caches while any request is decoding
	KVPages     int // pages in all its KV caches; 0 is no limit
	PageTokens  int // positions in a page; at least 1
}

// headroom is the growth in tokens for which a request needs room when it is admitted. Requests that outgrow the KV limit
// later are preempted, so a large MaxTokens does not keep other requests waiting.
const headroom = 256

func (l *Limits) pages(tokens int) int { return (tokens + l.PageTokens - 1) / l.PageTokens }

// Fits reports whether a request could run to MaxTokens on a rank of its own. Other requests must be refused: they would
// block the queue.
func (l *Limits) Fits(s *Spec) bool { return l.KVPages == 0 || l.pages(s.positions()) <= l.KVPages }

// positions returns the largest size of the request's cache. The last token is never fed back.
func (s *Spec) positions() int { return len(s.Prompt) + s.MaxTokens - 1 }

// Chunk is a run of consecutive positions of one request that a step computes.
type Chunk struct {
	Request  *Request
	From, To int
	Samples  bool // it ends at the request's last token, so its last row's logits give the next one
}

// RankPlan is one rank's part of a step.
type RankPlan struct {
	Rank      int
	Chunks    []Chunk
	Restoring []*Request
	Rows      int // in Chunks
	Samples   int // chunks that sample
	Requests  int // running requests that it owns
	Pages     int // KV pages that they hold or are filling

	promised int // Pages with headroom
}

// Plan is one step. Reusing it saves allocations.
type Plan struct {
	Ranks     []RankPlan // one for each of State.Active
	Admitted  []*Request // got an owner in this step; their caches start empty
	Preempted []*Request // returned to the queue because their rank ran out of KV memory
	Rows      int        // of all ranks
	Restoring int        // requests of all ranks
	Waiting   int        // requests in the queue
}

// Of returns a live rank's part.
func (p *Plan) Of(rank int) *RankPlan {
	return &p.Ranks[slices.IndexFunc(p.Ranks, func(r RankPlan) bool { return r.Rank == rank })]
}

// Schedule plans the next step, and updates the owners of requests to match. With pause it only counts: no request is
// admitted and the step has no rows.
//
// A step in which a request begins Restoring has no rows either. A short cache is back within it, and its request then need not sit out a
// whole forward pass.
func (s *State) Schedule(l *Limits, p *Plan, pause bool) {
	p.Ranks = slices.Grow(p.Ranks[:0], len(s.Active))[:len(s.Active)]
	for i, rank := range s.Active {
		p.Ranks[i] = RankPlan{Rank: rank, Chunks: p.Ranks[i].Chunks[:0], Restoring: p.Ranks[i].Restoring[:0]}
	}
	p.Admitted, p.Preempted, p.Rows, p.Restoring, p.Waiting = p.Admitted[:0], p.Preempted[:0], 0, 0, 0
	s.preempt(l, p)
	s.admit(l, p, pause)
	for i := range p.Ranks {
		p.Restoring += len(p.Ranks[i].Restoring)
	}
	if !pause && !slices.ContainsFunc(p.Admitted, func(r *Request) bool { return r.Restoring }) {
		s.chunk(l, p)
	}
}

func (l *Limits) promise(r *Request) int { return l.pages(min(r.Len()+headroom, r.positions())) }

func (rp *RankPlan) hold(l *Limits, r *Request) {
	rp.Requests++
	rp.Pages += l.pages(r.Len())
	rp.promised += l.promise(r)
	if r.Restoring {
		rp.Restoring = append(rp.Restoring, r)
	}
}

// preempt counts the running requests, oldest first, and queues those for which their rank has no more KV pages.
func (s *State) preempt(l *Limits, p *Plan) {
	for _, r := range s.Requests {
		if !r.Running() {
			continue
		}
		if rp := p.Of(r.Owner); l.KVPages == 0 || rp.Pages+l.pages(r.Len()) <= l.KVPages {
			rp.hold(l, r)
		} else {
			r.requeue()
			p.Preempted = append(p.Preempted, r)
		}
	}
}

// admit gives queued requests, oldest first, to the rank with the fewest requests among those with room. It stops at the
// first request that fits nowhere, so small requests cannot starve a large one.
func (s *State) admit(l *Limits, p *Plan, blocked bool) {
	for _, r := range s.Requests {
		if r.Finish != Unfinished || r.Owner != Queued {
			continue
		}
		var best *RankPlan
		for i := 0; i < len(p.Ranks) && !blocked; i++ {
			rp := &p.Ranks[i]
			room := rp.Requests < l.Rows && (l.KVPages == 0 || rp.promised+l.promise(r) <= l.KVPages)
			if room && (best == nil || rp.Requests < best.Requests) {
				best = rp
			}
		}
		if best == nil {
			blocked = true
			p.Waiting++
			continue
		}
		r.Owner, r.Restoring = best.Rank, r.Lost > 0
		best.hold(l, r)
		p.Admitted = append(p.Admitted, r)
	}
}

// chunk gives one row to every decoding request, and the rest of each rank's rows to prefill, oldest request first. All
// ranks step together, so while any request decodes, prefill is limited on every rank.
func (s *State) chunk(l *Limits, p *Plan) {
	for _, r := range s.Requests {
		if r.Running() && !r.Restoring && r.Len()-r.Cached == 1 {
			p.add(p.Of(r.Owner), r, 1)
		}
	}
	decoding := p.Rows > 0
	for i := range p.Ranks {
		rp, limit := &p.Ranks[i], l.Rows
		if decoding {
			limit = min(limit, rp.Rows+l.PrefillRows)
		}
		for _, r := range s.Requests {
			if !r.Running() || r.Restoring || r.Owner != rp.Rank || r.Len()-r.Cached == 1 {
				continue
			}
			if n := min(r.Len()-r.Cached, limit-rp.Rows); n > 0 {
				p.add(rp, r, n)
			}
		}
	}
}

func (p *Plan) add(rp *RankPlan, r *Request, rows int) {
	c := Chunk{Request: r, From: r.Cached, To: r.Cached + rows, Samples: r.Cached+rows == r.Len()}
	rp.Chunks = append(rp.Chunks, c)
	rp.Rows += rows
	p.Rows += rows
	if c.Samples {
		rp.Samples++
	}
}
