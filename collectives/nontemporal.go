package collectives

import (
	"sync"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/compute/vec"
)

// storeTuner chooses between ordinary and non-temporal stores for filling staging buffers. Ordinary stores are faster if the readers share
// this rank's last-level cache. Otherwise each line must be fetched back from their cache before it is rewritten, and non-temporal stores
// are faster.
//
// The answer changes as threads and virtual cores move, so it cannot be read from sysfs or measured once. The same 1 MiB broadcast took 41
// µs with ordinary stores and 80 µs with non-temporal ones, and minutes later 220 and 84 µs. An occasional copy therefore uses the other
// kind, and is compared with the previous copy. The choice is local to this rank, and owned by the driver.
type storeTuner struct {
	bias  int     // a saturating counter from 0 to 2*trialsToSwitch-1; its upper half selects non-temporal stores
	left  int     // copies until the next trial
	usual float64 // nanoseconds per byte of the copy before a trial
}

const (
	trialEvery     = 64  // the copies between two trials; trials are eight times as frequent while their results disagree
	trialsToSwitch = 2   // the contrary trials that change a settled choice; one trial can undo a fresh change
	streamGain     = 1.4 // non-temporal stores must be this much faster to be chosen, because they slow the readers down
	minStreamBytes = 16 << 10
)

// minNonTemporalBytes returns the size from which a result is written with non-temporal stores. A larger result does not stay in the
// last-level cache anyway, because that also holds this rank's input, and the input and output of another rank.
var minNonTemporalBytes = sync.OnceValue(func() int {
	one, _ := host.Topology().LLCBytes()
	return int(max(one/4, 1<<20))
})

// next reports whether the next copy uses non-temporal stores, and whether its time must be passed to took.
func (s *storeTuner) next() (stream, timed bool) {
	if s.left == 0 {
		s.left = trialEvery
		if s.bias != 0 && s.bias != 2*trialsToSwitch-1 {
			s.left /= 8
		}
	}
	s.left--
	return (s.bias >= trialsToSwitch) != (s.left == 0), s.left <= 1
}

func (s *storeTuner) took(nsPerByte float64) {
	if s.left != 0 {
		s.usual = nsPerByte
		return
	}
	cached, streamed := s.usual, nsPerByte
	if s.bias >= trialsToSwitch {
		cached, streamed = streamed, cached
	}
	if cached > streamGain*streamed {
		s.bias = min(s.bias+1, 2*trialsToSwitch-1)
	} else {
		s.bias = max(s.bias-1, 0)
	}
}

// put copies into a staging buffer.
func (c *copier) put(dst, src []byte) {
	if len(dst) < minStreamBytes {
		c.mem.Copy(dst, src)
		return
	}
	move := vec.Copy
	stream, timed := c.stores.next()
	if stream {
		move = vec.Stream
	}
	if !timed {
		move(dst, src)
		return
	}
	begin := c.mem.Now()
	move(dst, src)
	c.stores.took(float64(c.mem.Now()-begin) / float64(len(dst)))
}

// deliver copies into dst, which is part of the caller's buffer b.
func (c *copier) deliver(b *buffer, dst, src []byte) {
	switch {
	case b.nonTemporal:
		vec.Stream(dst, src)
	case b.gpu != nil:
		b.gpu.Copy(dst, src)
	default:
		c.mem.Copy(dst, src)
	}
}
