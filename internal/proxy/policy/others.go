package policy

import "github.com/serry-project/serry/internal/proxy/cost"

// others is the load that other proxies and clients have put on an instance. Engines report only how many requests they have, so each is
// assumed to be the size of this scheduler's typical request.
type others struct {
	requests, tokens int
}

// typical is a moving average of the prefill work and the prompt length of admitted requests.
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

// Report records the numbers of running and waiting requests that an instance has reported. own is the largest number of this scheduler's
// requests on the instance while the report was being fetched. The remainder counts as other clients' load until the next report.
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

// Own returns how many of this scheduler's requests the engine may include in its load report. A decoder may already count a request that
// is still in its prefill.
func (in *Instance) Own() int {
	if in.Role == Prefill {
		return in.Queued()
	}
	return len(in.batch.stays)
}

// Others returns the number of requests that the instance has from other proxies and clients.
func (in *Instance) Others() int { return in.queue.others.requests + in.batch.others.requests }
