package elastic

import (
	"context"
	"slices"
	"time"

	"github.com/serry-project/serry/ep/internal/pace"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/pg"
)

// FullSpeed is the speed of a healthy rank in Manager.Speeds.
const FullSpeed = pace.Full

// Speeds returns the speed of each rank's experts, in percent of the typical rank's. It is FullSpeed unless
// Config.AvoidSlowRanks has found the rank slow, and 0 for a lost rank. It is equal on all ranks, and changes
// only with Status.Changed. A slow rank's own tokens still go at its pace, so give it fewer requests.
func (m *Manager) Speeds() []int { return slices.Clone(m.serving.speeds) }

// speedometer measures this rank's speed, in windows that end in the same Sync on all ranks.
type speedometer struct {
	pace.Tracker
	meter epport.WorkMeter // nil without Config.AvoidSlowRanks
	now   func() time.Time

	began   time.Time     // when the window began
	before  pace.Sample   // the meter's totals then
	samples []pace.Sample // of all ranks, in the last poll
	counts  []int64       // like Manager.counts, but for the last few windows
	review  bool          // this rank wants the shares to be examined
	spared  bool          // Lasting, at the last plan that balanced the load
}

// read returns this rank's sample and the length of the window so far.
func (s *speedometer) read() (pace.Sample, time.Duration) {
	if s.meter == nil {
		return pace.Sample{}, 0
	}
	if s.began.IsZero() {
		s.beginWindow()
	}
	rows, busy := s.meter.Totals()
	return pace.Sample{Rows: rows - s.before.Rows, Busy: busy - s.before.Busy}, s.now().Sub(s.began)
}

func (s *speedometer) beginWindow() {
	s.began = s.now()
	s.before.Rows, s.before.Busy = s.meter.Totals()
}

// compare ends the window if it is long enough.
func (s *speedometer) compare(rank int, length time.Duration) {
	s.review = false
	if s.meter == nil || length < pace.Window {
		return
	}
	s.review = s.Observe(s.samples, rank, length)
	s.meter.ShowSpeed(s.Speed())
	s.beginWindow()
	for i := range s.counts {
		s.counts[i] -= s.counts[i] / 8
	}
}

func anySlow(speeds []int) bool {
	return slices.ContainsFunc(speeds, func(speed int) bool { return speed%FullSpeed != 0 })
}

// recentLoads returns the experts' recent loads over all ranks, or nil if no rank is slow.
func (m *Manager) recentLoads(ctx context.Context, speeds []int) (loads []int64, err error) {
	if anySlow(speeds) {
		loads = make([]int64, len(m.counts))
		_, err = m.group.AllReduce(ctx, pg.I64(loads), pg.I64(m.speed.counts), pg.Sum)
	}
	return loads, err
}
