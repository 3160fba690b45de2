package collectives

import (
	"sync"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/compute/vec"
)

// stores chooses how slots are filled. Readers that share our last-level cache find the bytes there. From the cache of others
// each line has to be fetched back before it is written again, and stores that go past the caches are faster. Which it is changes
// as threads move, and a virtual machine does not tell: so now and then a copy is made the other way, and compared with the one
// before it. Nobody else needs to know.
type storeTuner struct {
	bias  int     // 0 to 2*sure-1; from sure on they go past the caches
	left  int     // copies until the next trial
	usual float64 // nanoseconds a byte of the copy before a trial
}

const (
	trialEvery     = 64  // copies; eight times as often while the trials disagree
	trialsToSwitch = 2   // trials in a row that change the choice
	streamGain     = 1.4 // what streaming has to win here, as it costs the readers
	minStreamBytes = 16 << 10
)

// leastFar is the size of a result from which it is written past the caches: its beginning would have left them at its end, as the
// last-level cache has the input too, and both of another rank.
var minNonTemporalBytes = sync.OnceValue(func() int {
	one, _ := host.Topology().LLCBytes()
	return int(max(one/4, 1<<20))
})

// next says how to make a copy, and whether took wants its time.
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

// put copies into a slot.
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

// deliver copies into a buffer of the caller's.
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
