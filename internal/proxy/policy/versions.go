package policy

import "slices"

// pairs reports whether a decoder may use a prefiller's KV blocks.
func pairs(prefiller, decoder *Instance) bool {
	return prefiller.Weights == decoder.Weights || prefiller.Weights == "" || decoder.Weights == ""
}

// partnered returns the prefillers for whose weights a request may use some decoder. The result is valid until the next call.
func (s *Scheduler) partnered(r *Request) []*Instance {
	s.matching = slices.DeleteFunc(append(s.matching[:0], s.prefillers...), func(p *Instance) bool {
		usable := func(d *Instance) bool { return d.Ready && pairs(p, d) && !slices.Contains(r.Exclude, d) }
		return p.Role == Prefill && !slices.ContainsFunc(s.decoders, usable)
	})
	return s.matching
}

// partners returns the decoders for a prefiller's weights, in the memory of partnered.
func (s *Scheduler) partners(p *Instance) []*Instance {
	s.matching = slices.DeleteFunc(append(s.matching[:0], s.decoders...), func(d *Instance) bool { return !pairs(p, d) })
	return s.matching
}
