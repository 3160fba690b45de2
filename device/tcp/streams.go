package tcp

import (
	"fmt"
	"slices"
	"time"
)

// MaxStreams is the most sockets that a connection has.
const MaxStreams = 16

const (
	trialStreams = 4
	sampleBytes  = 8 << 20
	samples      = 7
	worthIt      = 1.2 // times the rate of one stream
)

// Streams decides how many sockets a link should have. A connection begins with one, and only one that carries much gets more.
// Unless their number is set, the link's own traffic is timed with one and with several, once, and the faster stays.
type Streams struct {
	Want int // 0: not known yet

	conn   int  // that the rest is about
	asked  bool // for another in its place
	bytes  int64
	since  time.Duration
	rates  []float64 // bytes a second
	single float64   // their median with one stream
}

// Observe is told, often, that connection number conn has so many streams, and how many bytes the link has delivered by now. It
// returns the number that the link should have, and why, if that is news: at most once for a connection. Else 0.
func (s *Streams) Observe(conn, streams int, delivered int64, now time.Duration) (n int, why string) {
	if conn != s.conn {
		s.conn, s.asked, s.bytes, s.since, s.rates = conn, false, delivered, now, s.rates[:0]
	}
	if s.asked || delivered-s.bytes < sampleBytes {
		return 0, ""
	}
	if s.Want > 0 {
		if s.asked = true; s.Want > streams { // never fewer: the peer may want them
			return s.Want, "the link carries much"
		}
		return 0, ""
	}
	s.rates = append(s.rates, float64(delivered-s.bytes)/(now-s.since).Seconds())
	if s.bytes, s.since = delivered, now; len(s.rates) < samples {
		return 0, ""
	}
	s.asked = true
	slices.Sort(s.rates)
	rate := s.rates[samples/2]
	switch {
	case streams == 1:
		s.single = rate
		return trialStreams, fmt.Sprintf("a trial: %.0f MB/s with one", rate/1e6)
	case s.single == 0: // the peer's trial
		return 0, ""
	case rate > worthIt*s.single:
		s.Want = streams
	default:
		s.Want = 1
	}
	return s.Want, fmt.Sprintf("%.0f MB/s with one, %.0f with %d", s.single/1e6, rate/1e6, streams)
}
