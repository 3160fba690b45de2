package policy

import (
	"cmp"
	"slices"
)

// DecodeOption is the predicted outcome of sending a request to one decoder.
type DecodeOption struct {
	Instance string  `json:"instance"`
	Assigned int     `json:"requests"` // assigned requests, including those still in their prefill
	TBT      float64 `json:"tbt_s"`    // the predicted time between tokens when the prefill ends
	Score    float64 `json:"score"`    // the lowest score wins

	instance *Instance
}

func (s *Scheduler) decodeOptions(now, begin float64, pool []*Instance, tokens int, output float64, trusted bool) []DecodeOption {
	options := make([]DecodeOption, len(pool))
	for i, in := range pool {
		size, context := in.batch.during(now, begin, begin)
		o := DecodeOption{Instance: in.Name, instance: in, Assigned: in.assigned(), TBT: in.StepModel.Predict(in.batch.step(size+1, context+tokens))}
		o.Score = float64(o.Assigned)
		// Score by all requests that would overlap with this one, not only by those that run when it starts.
		if s.cfg.Routing == Conductor && trusted {
			size, context = in.batch.during(now, begin, begin+output*o.TBT)
			o.Score = in.StepModel.Predict(in.batch.step(size+1, context+tokens))
		}
		options[i] = o
	}
	return options
}

func running(s *stay) bool { return s.running }

// checkTBT refuses a request that would begin to decode at the time at, if the steps would then miss the TBT objective. The batch is taken
// to be this request plus those for which counts returns true. With a refusal, it returns how long after at enough of those will have
// ended. An idle decoder admits any request.
func (s *Scheduler) checkTBT(now float64, in *Instance, tokens int, at float64, counts func(*stay) bool) (Refusal, float64) {
	if s.cfg.TBT == 0 {
		return "", 0
	}
	stays := s.stays[:0]
	for i := range in.batch.stays {
		if x := &in.batch.stays[i]; counts(x) {
			stays, tokens = append(stays, stay{end: x.ends(now), tokens: x.tokens}), tokens+x.tokens
		}
	}
	s.stays = stays
	fits := func() bool { return in.StepModel.Predict(in.batch.step(len(stays)+1, tokens)) <= s.cfg.TBT }
	if len(stays)+in.batch.others.requests == 0 || fits() {
		return "", 0
	}
	slices.SortFunc(stays, func(a, b stay) int { return cmp.Compare(a.end, b.end) })
	wait := 0.0
	for len(stays) > 0 && !fits() {
		wait, tokens, stays = stays[0].end-at, tokens-stays[0].tokens, stays[1:]
	}
	// It is unknown when other clients' requests end, so assume that they are half done.
	if in.batch.others.requests > 0 && !fits() {
		wait = max(wait, s.output/2*s.cfg.TBT)
	}
	return MissesTBT, wait
}
