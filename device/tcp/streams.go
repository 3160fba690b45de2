package tcp

import (
	"fmt"
	"slices"
	"time"
)

// MaxStreams is the maximum number of sockets in a connection.
const MaxStreams = 16

const (
	trialStreams = 4
	sampleBytes  = 8 << 20
	samples      = 7
	worthIt      = 1.2 // several streams are kept only if they are this many times as fast as one
)

// Streams decides how many sockets a link should use. A connection starts with one, and gets more only if it carries much traffic. Unless
// Want is set, Streams runs a single trial: it measures the link's own traffic with one socket and then with several, and keeps the faster
// setting.
type Streams struct {
	Want int // the number of sockets to use, or 0 if that is not decided yet

	conn   int  // the number of the connection that is being measured
	asked  bool // Observe has already made its decision for this connection
	bytes  int64
	since  time.Duration
	rates  []float64 // throughput samples, in bytes per second
	single float64   // the median throughput with one stream
}

// Observe should be called often, with the number of the current connection, its number of streams, and the total bytes that the link has
// delivered. At most once per connection, it returns the number of streams that the link should have, and the reason. Otherwise it returns
// 0.
func (s *Streams) Observe(conn, streams int, delivered int64, now time.Duration) (n int, why string) {
	if conn != s.conn {
		s.conn, s.asked, s.bytes, s.since, s.rates = conn, false, delivered, now, s.rates[:0]
	}
	if s.asked || delivered-s.bytes < sampleBytes {
		return 0, ""
	}
	if s.Want > 0 {
		s.asked = true
		if s.Want > streams { // never reduce the number, because the peer may have asked for it
			return s.Want, "the link carries much"
		}
		return 0, ""
	}
	s.rates = append(s.rates, float64(delivered-s.bytes)/(now-s.since).Seconds())
	s.bytes, s.since = delivered, now
	if len(s.rates) < samples {
		return 0, ""
	}
	s.asked = true
	slices.Sort(s.rates)
	rate := s.rates[samples/2]
	switch {
	case streams == 1:
		s.single = rate
		return trialStreams, fmt.Sprintf("a trial: %.0f MB/s with one", rate/1e6)
	case s.single == 0: // the peer is running this trial
		return 0, ""
	case rate > worthIt*s.single:
		s.Want = streams
	default:
		s.Want = 1
	}
	return s.Want, fmt.Sprintf("%.0f MB/s with one, %.0f with %d", s.single/1e6, rate/1e6, streams)
}
