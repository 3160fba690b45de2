package sched

import "slices"

// Limits bound the work and the KV memory of one rank.
type Limits struct {
	Rows        int // the most rows in a step, and therefore the most running requests
	PrefillRows int // how many of Rows may go to prompts and lost KV caches while any request is decoding
	KVPages     int // the most pages in all KV caches of the rank; 0 means no limit
	PageTokens  int // positions in a page; at least 1

	// Rebalance moves running requests to a rank that has joined. It suits a batch, in which no new requests would give that rank work.
	Rebalance bool
}

// headroom is how many tokens of growth a request must have room for when it is admitted. Requests that outgrow the KV limit later are
// preempted, so a large MaxTokens does not keep other requests waiting.
const headroom = 256

func (l *Limits) pages(tokens int) int { return (tokens + l.PageTokens - 1) / l.PageTokens }

// Fits reports whether a request could run to MaxTokens if it had a rank to itself. A request that does not fit must be refused, because it
// would block the queue.
func (l *Limits) Fits(s *Spec) bool { return l.KVPages == 0 || l.pages(s.positions()) <= l.KVPages }

// positions returns the largest size of the request's cache. The last token is never fed back.
func (s *Spec) positions() int { return len(s.Prompt) + s.MaxTokens - 1 }

// Chunk is a run of consecutive positions of one request that a step computes.
type Chunk struct {
	Request  *Request
	From, To int
	Samples  bool // the chunk ends at the request's last token, so the next token is sampled from its last row
}

// RankPlan is one rank's part of a step.
type RankPlan struct {
	Rank      int
	Chunks    []Chunk
	Restoring []*Request
	Rows      int // the rows in all Chunks
	Samples   int // the number of chunks that sample
	Requests  int // the number of running requests that the rank owns
	Pages     int // the KV pages that those requests hold or are filling

	reservedPages int // Pages plus the pages for each request's headroom
}

// Plan describes what every rank does in one step. Reusing it saves allocations.
type Plan struct {
	Ranks     []RankPlan // one for each of State.Active
	Admitted  []*Request // requests that got an owner in this step; their caches start empty
	Preempted []*Request // requests that returned to the queue because their rank ran out of KV memory, or to rebalance
	Rows      int        // the rows of all ranks together
	Restoring int        // the number of requests that are Restoring, on all ranks
	Waiting   int        // the number of requests in the queue
}

// Of returns the part of the plan for a rank, which must be active.
func (p *Plan) Of(rank int) *RankPlan {
	return &p.Ranks[slices.IndexFunc(p.Ranks, func(r RankPlan) bool { return r.Rank == rank })]
}

// Schedule plans the next step in p, and updates the owners of requests to match. With pause, no request is admitted and the step has no
// rows, but the plan's counts are still filled in.
//
// A step in which a request begins Restoring has no rows either. A short cache is restored during that empty step, so its request does not
// have to wait for a whole forward pass.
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

func (l *Limits) pagesWithHeadroom(r *Request) int {
	return l.pages(min(r.Len()+headroom, r.positions()))
}

func (rp *RankPlan) addRunning(l *Limits, r *Request) {
	rp.Requests++
	rp.Pages += l.pages(r.Len())
	rp.reservedPages += l.pagesWithHeadroom(r)
	if r.Restoring {
		rp.Restoring = append(rp.Restoring, r)
	}
}

// preempt adds the running requests to their owners' plans, oldest first. It returns a request to the queue if its rank has no KV pages
// left for it, or has more than its share of the requests when the ranks rebalance.
func (s *State) preempt(l *Limits, p *Plan) {
	share := len(s.Requests)
	if l.Rebalance && s.Joined {
		finished := 0
		for _, r := range s.Requests {
			if r.Finish != Unfinished {
				finished++
			}
		}
		share = (share - finished + len(s.Active) - 1) / len(s.Active)
	}
	s.Joined = false
	for _, r := range s.Requests {
		if !r.Running() {
			continue
		}
		if rp := p.Of(r.Owner); rp.Requests < share && (l.KVPages == 0 || rp.Pages+l.pages(r.Len()) <= l.KVPages) {
			rp.addRunning(l, r)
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
			room := rp.Requests < l.Rows && (l.KVPages == 0 || rp.reservedPages+l.pagesWithHeadroom(r) <= l.KVPages)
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
		best.addRunning(l, r)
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
