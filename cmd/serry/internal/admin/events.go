package admin

import (
	"cmp"
	"net/http"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/serry-project/serry/internal/proxy/kvevents"
)

func (s *Server) kvEvents(w http.ResponseWriter, _ *http.Request) error {
	c := cmp.Or(s.Events, &kvevents.Counters{})
	return writeJSON(w, fields{"enabled": s.Events != nil, "published_batches": c.Batches.Load(), "published_events": c.Events.Load(),
		"dropped_events": c.Dropped.Load(), "skipped_unparsed_keys": c.Skipped.Load(), "subscribers": c.Subscribers.Load()})
}

// eventCollector exports the metrics of the KV events, if the master publishes any.
type eventCollector struct{ server *Server }

func (eventCollector) Describe(chan<- *prometheus.Desc) {}

func (e eventCollector) Collect(ch chan<- prometheus.Metric) {
	out, c := samples(ch), e.server.Events
	if c == nil {
		return
	}
	out.gauge("serry_store_kv_event_subscribers", "Subscribers to the KV events.", c.Subscribers.Load())
	for outcome, n := range map[string]uint64{"sent": c.Events.Load(), "dropped": c.Dropped.Load(), "skipped": c.Skipped.Load()} {
		out.counter("serry_store_kv_events_total", "KV events for each subscriber, by outcome: sent, dropped or skipped.", n, "outcome", outcome)
	}
	out.counter("serry_store_kv_event_gaps_total", "Times that a subscriber fell behind, and got the pool's contents again.", c.Gaps.Load())
}
