package policy

import "math"

// assigned returns the number of requests that an instance decodes or will decode, from all clients.
func (in *Instance) assigned() int { return len(in.batch.stays) + in.Others() }

// choosePrefill returns the index of the best option. output is the expected number of output tokens.
//
// Among plain ranks in lockstep, only those with the fewest requests count, because every step waits for the
// fullest. A prefill stalls them all too. So a cached prefix offsets one request for each output tokens that it has.
func (s *Scheduler) choosePrefill(options []PrefillOption, output float64) int {
	return s.chooseInLockstep(len(options), func(i int) candidate {
		o := &options[i]
		if o.instance.Role != Plain {
			return candidate{score: o.Score}
		}
		load := float64(o.instance.assigned())
		if s.cfg.Routing != LeastLoad {
			load -= math.Floor(float64(o.Cached) / max(output, 1))
		}
		return candidate{o.instance.Lockstep, load, o.Score}
	})
}

// chooseDecode is choosePrefill for decoders.
func (s *Scheduler) chooseDecode(options []DecodeOption) int {
	return s.chooseInLockstep(len(options), func(i int) candidate {
		o := &options[i]
		return candidate{o.instance.Lockstep, float64(o.Assigned), o.Score}
	})
}

// candidate is an option, as far as the choice needs it. Its load counts only within its lockstep group.
type candidate struct {
	lockstep    string
	load, score float64
}

// chooseInLockstep is choose among the candidates that have the least load of their group, or no group.
func (s *Scheduler) chooseInLockstep(n int, at func(int) candidate) int {
	clear(s.leastLoads)
	for i := range n {
		c := at(i)
		least, seen := s.leastLoads[c.lockstep]
		if c.lockstep != "" && (!seen || c.load < least) {
			s.leastLoads[c.lockstep] = c.load
		}
	}
	return s.choose(n, func(i int) float64 {
		c := at(i)
		if c.lockstep != "" && c.load > s.leastLoads[c.lockstep] {
			return math.Inf(1)
		}
		return c.score
	})
}
