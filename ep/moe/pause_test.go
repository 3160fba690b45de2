package moe

import (
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep"
)

// pauseMeter finds the longest time between two successful steps of a rank.
type pauseMeter struct {
	mu      sync.Mutex
	last    time.Time
	longest time.Duration
}

func (m *pauseMeter) wrap(step Step) Step {
	return func(layer int, batch ep.Batch, out *ep.Output) error {
		if err := step(layer, batch, out); err != nil {
			return err
		}
		m.mu.Lock()
		defer m.mu.Unlock()
		if !m.last.IsZero() {
			m.longest = max(m.longest, time.Since(m.last))
		}
		m.last = time.Now()
		return nil
	}
}

// take returns the longest pause since the last call.
func (m *pauseMeter) take() (longest time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	longest, m.longest = m.longest, 0
	return longest
}

// longestPause returns the longest pause of any rank, from an event until all ranks have finished a later Pass.
func (f *fleet) longestPause(what string, event func()) (longest time.Duration) {
	from := map[int]int{}
	for rank, p := range f.ranks {
		from[rank] = p.Count()
	}
	event()
	f.untilServing(what)
	for rank, p := range f.ranks {
		for _, line := range p.Lines()[from[rank]:] {
			longest = max(longest, f.parse(line).Pause)
		}
	}
	return longest
}

// BenchmarkPause kills one rank at a time. With these few slots, each kill takes the only replica of some experts.
func BenchmarkPause(b *testing.B) {
	const size = 32
	f, everybody := startFleet(b, size, sizes{Layers: 58, Experts: 256, TopK: 8, Slots: 9, Arrays: true}, 40*time.Second)
	f.untilServing("the warm-up")
	var calm, kills []time.Duration
	for rank := 0; b.Loop(); rank = (rank + 7) % size {
		calm = append(calm, f.longestPause("no fault", func() {}))
		_, before := f.check(false)
		kills = append(kills, f.longestPause("a kill", func() { f.end(syscall.SIGKILL, rank) }))
		_, after := f.check(false)
		require.Greater(b, after, before, "experts were loaded again")
		f.start(rank)
		f.untilServing("the replacement")
		f.untilServing("its repair")
	}
	f.end(syscall.SIGTERM, everybody...)
	for name, pauses := range map[string][]time.Duration{"calm": calm, "kill": kills} {
		slices.Sort(pauses)
		b.ReportMetric(float64(pauses[len(pauses)/2]), name+"-p50-ns")
		b.ReportMetric(float64(slices.Max(pauses)), name+"-max-ns")
	}
}
