package tcp

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestStreams(t *testing.T) {
	for _, c := range []struct {
		name         string
		set, streams int
		gain         float64 // of several; 0: the peer refuses them
		mib          int64
		want         []int
	}{
		{"a limit for each flow", 0, 1, 3, 500, []int{4, 4}},
		{"a full wire", 0, 1, 1.1, 500, []int{4, 1}},
		{"refused", 0, 1, 0, 500, []int{4}},
		{"the peer's choice", 0, 4, 1, 500, nil},
		{"set", 3, 1, 0.5, 500, []int{3}},
		{"set to one", 1, 1, 3, 500, nil},
		{"little traffic", 3, 1, 3, 7, nil},
	} {
		s, conn, now := Streams{Want: c.set}, 1, time.Duration(0)
		var got []int
		for mib := range c.mib {
			switch {
			case mib%50 == 0: // the program computes
				now += time.Second
			case c.streams == 1:
				now += time.Millisecond
			default:
				now += time.Duration(1e6 / c.gain)
			}
			if n, _ := s.Observe(conn, c.streams, mib<<20, now); n > 0 {
				got = append(got, n)
				if n != c.streams && c.gain > 0 {
					conn, c.streams = conn+1, n
				}
			}
		}
		require.Equal(t, c.want, got, c.name)
	}
}
