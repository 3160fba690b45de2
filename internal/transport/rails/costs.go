package rails

import (
	"errors"
	"time"
)

// Costs is what RDMA costs on this host, in nanoseconds. It converts to plan.RDMACosts.
type Costs struct {
	Wire     float64 // the time per byte over all ports together; 0 if their speed is unknown
	Register float64 // the time to register and deregister one page
	Pin      float64 // the additional time for each further byte
}

// Measure times registrations on the first rail that works. It fails only if none does.
func (s *Set) Measure() (c Costs, err error) {
	gbps := 0.0
	for _, r := range s.rails {
		gbps += r.Port.Gbps
	}
	if gbps > 0 {
		c.Wire = 8 / gbps
	}
	var failures []error
	for _, r := range s.rails {
		if c.Register, c.Pin, err = r.timeRegistration(); err == nil {
			return c, nil
		}
		failures = append(failures, err)
	}
	return c, errors.Join(failures...)
}

// timeRegistration returns Costs.Register and Costs.Pin.
func (r *Rail) timeRegistration() (page, perByte float64, err error) {
	if err := r.open(); err != nil {
		return 0, 0, err
	}
	b := make([]byte, StagingBytes)
	fastest := [2]time.Duration{time.Hour, time.Hour}
	for round := range 6 {
		start := time.Now()
		m, err := r.register(r.domain, b[:[2]int{ProbeBytes, len(b)}[round%2]], 0, true)
		if err != nil {
			return 0, 0, err
		}
		r.domain.Deregister(m)
		fastest[round%2] = min(fastest[round%2], time.Since(start))
	}
	return float64(max(fastest[0], 1)), float64(max(fastest[1]-fastest[0], 0)) / float64(len(b)-ProbeBytes), nil
}
