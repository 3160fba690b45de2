package proxy

import (
	"time"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

// storeSink feeds the scheduler's index of the shared KV store.
type storeSink struct {
	fleet  *fleet
	pool   *prefix.Pool
	warned time.Time
}

func (s *storeSink) Reset() {
	s.fleet.mu.Lock()
	defer s.fleet.mu.Unlock()
	s.pool.Reset()
}

func (s *storeSink) Complete() {
	s.fleet.mu.Lock()
	defer s.fleet.mu.Unlock()
	s.pool.Complete()
}

func (s *storeSink) Apply(events []prefix.PoolEvent, others int) {
	s.fleet.mu.Lock()
	for _, e := range events {
		s.pool.Apply(e)
	}
	s.fleet.mu.Unlock()
	s.fleet.metrics.storeEvents.WithLabelValues("applied").Add(float64(len(events)))
	s.fleet.metrics.storeEvents.WithLabelValues("ignored").Add(float64(others))
}

func (s *storeSink) Gap() { s.fleet.metrics.storeGaps.Inc() }

func (s *storeSink) Failed(err error) {
	if time.Since(s.warned) > time.Minute {
		s.warned = time.Now()
		s.fleet.cfg.Log.Warn("cannot follow the store's KV events, so its contents are estimated", "error", err)
	}
}

// storeStatus returns the tokens that the store is known to hold, and whether routing relies on that alone.
func (f *fleet) storeStatus() (tokens int, exact bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.scheduler.Store.Len() * f.cfg.Policy.Block, f.scheduler.StoreIsExact(f.now())
}
