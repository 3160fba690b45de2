package proxy

import (
	"bytes"
	"strconv"
	"time"

	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// The plugin writes heartbeats into a stream, so that the proxy can tell a queue from a hang, and both from a lost host.

const (
	minHeartbeat = 50 * time.Millisecond
	maxHeartbeat = 2 * time.Second // far below the read timeouts of routers
)

// parseSeconds reads a number of seconds from an engine or another proxy.
func parseSeconds(text string) (d time.Duration, ok bool) {
	seconds, err := strconv.ParseFloat(text, 64)
	if err != nil || !(seconds >= 0) {
		return 0, false
	}
	return time.Duration(min(seconds, 1e9) * float64(time.Second)), true
}

// outerHeartbeat returns the time between the heartbeats that an outer proxy wants, if it wants any.
func (c *call) outerHeartbeat() (time.Duration, bool) {
	if c.outer == "" {
		return 0, false
	}
	return parseSeconds(c.http.Header.Get(resume.HeartbeatHeader))
}

// heartbeatHeader returns the value of resume.HeartbeatHeader.
func (c *call) heartbeatHeader() []string {
	interval := min(c.course.Silence/4, maxHeartbeat)
	if outer, wanted := c.outerHeartbeat(); wanted {
		interval = min(interval, outer)
	}
	return []string{strconv.FormatFloat(max(interval, minHeartbeat).Seconds(), 'f', -1, 64)}
}

// heartbeats reads those of one stream.
type heartbeats struct {
	watch  *watchdog // nil if none were asked for
	begun  bool
	latest []byte // the last one in the reader's current events, as an event of its own; empty if there is none
}

// read takes the line of a heartbeat.
func (h *heartbeats) read(line []byte) {
	if h.watch == nil {
		return
	}
	text, _, _ := bytes.Cut(line[len(resume.HeartbeatNote):], []byte(" ")) // a later release may add more
	stalled, known := parseSeconds(string(text))
	h.watch.heartbeat(either(known, stalled, -1))
	h.begun, h.latest = true, append(append(h.latest[:0], line...), "\n\n"...)
}

// withoutHeartbeats removes them from complete events, in place.
func withoutHeartbeats(events []byte) []byte {
	out, between := events[:0], true
	for line := range bytes.Lines(events) {
		empty := line[0] == '\n' || line[0] == '\r'
		if bytes.HasPrefix(line, []byte(resume.HeartbeatNote)) || empty && between {
			continue
		}
		out, between = append(out, line...), empty
	}
	return out
}

// passHeartbeat begins the client's stream once that has waited long, as an engine would have at once. Clients and load
// balancers limit the time to the headers. Only an outer proxy gets the heartbeat itself.
func (a *attempt) passHeartbeat(beat []byte) *failure {
	opens := a.course.Stage == failover.Unanswered
	if a.wrapped || opens && time.Since(a.began) < a.proxy.cfg.KeepAlive {
		return nil
	}
	a.open(a.answer)
	if _, wanted := a.outerHeartbeat(); wanted {
		return a.write(beat)
	}
	if opens {
		return a.write([]byte(keepAliveLine))
	}
	return nil
}
