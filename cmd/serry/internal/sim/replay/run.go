package replay

import (
	"container/heap"
	"context"
	"strconv"

	"github.com/serry-project/serry/internal/proxy/cost"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// Config describes a simulated cluster.
type Config struct {
	Policy                    policy.Config
	Prefillers, Decoders      int
	Speed                     float64 // how many times faster than recorded the requests arrive
	DecodeTokens              int     // how many tokens fit into a decoder's memory
	PrefillScale, DecodeScale float64 // the engines' times, relative to the published ones
}

// Defaults returns the paper's cluster and objectives.
func Defaults() Config {
	p := policy.Defaults()
	p.TTFT, p.TBT, p.CacheTokens, p.Fetch = 30, 0.1, 3_000_000, true
	return Config{Policy: p, Prefillers: 8, Decoders: 8, Speed: 1, DecodeTokens: 1_400_000, PrefillScale: 1, DecodeScale: 1}
}

// job is a request on its way through the cluster.
type job struct {
	*Request
	arrival float64
	ticket  *policy.Ticket
	compute float64 // seconds of its prefill
	ttft    float64
	segment int // the index of the decoder's first segment that includes this job
}

// prefiller computes one prompt at a time, in the order of arrival.
type prefiller struct {
	cache        *prefix.LRU
	queue        []*job // the first one is running
	sendingUntil float64
}

// timer is an action at some time.
type timer struct {
	at     float64
	order  int // breaks ties
	action func()
}

// timers is a heap of timers.
type timers []timer

func (h timers) Len() int      { return len(h) }
func (h timers) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *timers) Push(x any)   { *h = append(*h, x.(timer)) }

func (h timers) Less(i, j int) bool {
	return h[i].at < h[j].at || h[i].at == h[j].at && h[i].order < h[j].order
}

func (h *timers) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}

// cluster is the state of one run. The engines have caches of their own; the scheduler sees only what a proxy would.
type cluster struct {
	Config
	scheduler  *policy.Scheduler
	prefillers map[*policy.Instance]*prefiller
	decoders   map[*policy.Instance]*decoder
	now        float64
	timers     timers
	order      int
	tally      tally
}

func (c *cluster) after(seconds float64, action func()) {
	c.order++
	heap.Push(&c.timers, timer{c.now + seconds, c.order, action})
}

// Run replays a trace. The result depends on nothing else. It fails only if ctx ends.
func Run(ctx context.Context, trace *Trace, cfg Config) (Result, error) {
	cfg.Policy.Block = trace.Block
	c := &cluster{Config: cfg, scheduler: policy.New(cfg.Policy), prefillers: map[*policy.Instance]*prefiller{}, decoders: map[*policy.Instance]*decoder{}}
	for i := range cfg.Prefillers {
		in := c.scheduler.Add("p"+strconv.Itoa(i), policy.Prefill)
		in.Ready, c.prefillers[in] = true, &prefiller{cache: prefix.NewLRU(cfg.Policy.CacheTokens / trace.Block)}
	}
	for i := range cfg.Decoders {
		in := c.scheduler.Add("d"+strconv.Itoa(i), policy.Decode)
		in.Ready, c.decoders[in] = true, &decoder{cluster: c}
	}
	for i, next := 0, 0; next < len(trace.Requests) || len(c.timers) > 0; i++ {
		if i%1024 == 0 && ctx.Err() != nil {
			return Result{}, ctx.Err()
		}
		if next < len(trace.Requests) && (len(c.timers) == 0 || trace.Requests[next].At/cfg.Speed < c.timers[0].at) {
			c.now = trace.Requests[next].At / cfg.Speed
			c.arrive(&trace.Requests[next])
			next++
			continue
		}
		t := heap.Pop(&c.timers).(timer)
		c.now = t.at
		t.action()
	}
	return c.tally.result(&cfg, len(trace.Requests)), nil
}

func (c *cluster) arrive(r *Request) {
	d, ticket := c.scheduler.Route(c.now, &policy.Request{Prompt: prefix.Prompt{Keys: r.Keys}, Tokens: r.Input})
	if d.Fallback {
		c.tally.Fallbacks++
	}
	if ticket == nil {
		c.tally.reject(d.Refusal, 0)
		return
	}
	p := c.prefillers[ticket.Prefiller]
	p.queue = append(p.queue, &job{Request: r, arrival: c.now, ticket: ticket})
	if len(p.queue) == 1 {
		c.prefill(p)
	}
}

// prefill starts the first job of a queue. The instance first fetches what the scheduler has told it to, over the source's link.
func (c *cluster) prefill(p *prefiller) {
	j := p.queue[0]
	tokens := func(blocks int) int { return min(blocks*c.Policy.Block, j.Input-1) }
	local := p.cache.Match(j.Keys)
	hit, fetched, wait := local, 0, 0.0
	if source := c.prefillers[j.ticket.Source]; source != nil {
		hit = max(hit, source.cache.Match(j.Keys))
		if hit > local {
			fetched = tokens(hit) - tokens(local)
			source.sendingUntil = max(source.sendingUntil, c.now) + cost.FetchPerToken*float64(fetched)
			wait = source.sendingUntil - c.now
		}
	}
	j.compute = c.PrefillScale * cost.Prefill(j.Input, tokens(hit), 0).Sum()
	c.tally.prefill(len(j.Keys), hit, fetched, j.compute)
	c.after(wait+j.compute, func() {
		p.cache.Use(j.Keys)
		p.queue = p.queue[1:]
		if len(p.queue) > 0 {
			c.prefill(p)
		}
		c.prefilled(j)
	})
}

func (c *cluster) prefilled(j *job) {
	if refusal, _ := c.scheduler.Prefilled(c.now, j.ticket, true); refusal != "" {
		c.scheduler.Finish(c.now, j.ticket, 0)
		c.tally.reject(refusal, j.compute)
		return
	}
	c.after(cost.Handover(j.Input).Sum(), func() { c.decoders[j.ticket.Decoder].admit(j) })
}
