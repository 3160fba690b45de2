package policy

import "github.com/serry-project/serry/internal/proxy/cost"

// others is the load that other proxies and clients have put on an instance. Engines report only how many requests they have, so
// each counts as a typical one of this scheduler's.
type others struct {
	requests, tokens int
}

// typical is the moving average of the admitted requests.
type typical struct {
	work   cost.Terms
	tokens float64
	seen   int
}

func (y *typical) observe(t *Ticket) {
	y.seen++
	weight := max(1/float64(y.seen), 0.02)
	y.work, y.tokens = y.work.Plus(weight, t.work.Plus(-1, y.work)), y.tokens+weight*(float64(t.Tokens)-y.tokens)
}

// Report records how many requests an instance says it runs and has waiting. own is the most that this scheduler had on it while
// the report was under way. The rest is the load of others, until the next report.
func (s *Scheduler) Report(now float64, in *Instance, running, waiting, own int) {
	foreign, queued := max(running+waiting-own, 0), 0
	switch in.Role {
	case Prefill:
		queued = foreign
	case Plain:
		queued = min(foreign, max(waiting-max(in.Queued()-1, 0), 0)) // a request in its prefill counts as running
	}
	tokens := int(s.typical.tokens)
	in.queue.others, in.queue.othersWork = others{queued, queued * tokens}, cost.Terms{}.Plus(max(float64(queued)-0.5, 0), s.typical.work)
	in.batch.advance(now)
	in.batch.others = others{foreign - queued, (foreign - queued) * tokens}
}

// Own returns the number of this scheduler's requests that the engine may count. A decoder can hold one during its prefill.
func (in *Instance) Own() int {
	if in.Role == Prefill {
		return in.Queued()
	}
	return len(in.batch.stays)
}

// Others returns the number of requests that the instance has from other proxies and clients.
func (in *Instance) Others() int { return in.queue.others.requests + in.batch.others.requests }
