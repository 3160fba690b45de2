package policy

import (
	"cmp"
	"slices"

	"github.com/serry-project/serry/cmd/serry/internal/conductor/cost"
)

// DecodeOption is what a request would find on one decoder.
type DecodeOption struct {
	Instance string  `json:"instance"`
	Assigned int     `json:"requests"` // running, or still in their prefill
	TBT      float64 `json:"tbt_s"`    // predicted for when the prefill ends
	Score    float64 `json:"score"`    // the least wins

	instance *Instance
}

func (s *Scheduler) decodeOptions(now, begin float64, pool []*Instance, tokens int, output float64, trusted bool) []DecodeOption {
	options := make([]DecodeOption, len(pool))
	for i, in := range pool {
		size, context := in.batch.during(now, begin, begin)
		o := DecodeOption{Instance: in.Name, instance: in, Assigned: len(in.batch.stays), TBT: in.StepModel.Predict(cost.Step(size+1, context+tokens))}
		o.Score = float64(o.Assigned)
		if s.cfg.Routing == Conductor && trusted { // by all the requests that it would meet, not only those at its start
			size, context = in.batch.during(now, begin, begin+output*o.TBT)
			o.Score = in.StepModel.Predict(cost.Step(size+1, context+tokens))
		}
		options[i] = o
	}
	return options
}

// checkTBT refuses a request if a decoder's steps would be too slow with it at a time, and returns how long it takes until
// enough requests have ended. An idle decoder admits any request.
func (s *Scheduler) checkTBT(now, at float64, in *Instance, tokens int, runningOnly bool) (Refusal, float64) {
	if s.cfg.TBT == 0 {
		return "", 0
	}
	size, context := in.batch.size, in.batch.tokens
	if !runningOnly {
		size, context = in.batch.during(now, at, at)
	}
	fits := func() bool { return size == 0 || in.StepModel.Predict(cost.Step(size+1, context+tokens)) <= s.cfg.TBT }
	if fits() {
		return "", 0
	}
	stays := slices.DeleteFunc(slices.Clone(in.batch.stays), func(x stay) bool {
		if runningOnly {
			return !x.running
		}
		return x.begin > at || x.ends(now) < at
	})
	slices.SortFunc(stays, func(a, b stay) int { return cmp.Compare(a.ends(now), b.ends(now)) })
	wait := 0.0
	for i := 0; !fits(); i++ {
		size, context, wait = size-1, context-stays[i].tokens, stays[i].ends(now)-at
	}
	return MissesTBT, wait
}
