package elastic

import (
	"slices"
	"testing"
	"time"

	"github.com/serry-project/serry/ep"
)

// These benchmarks need root, and ignore b.N. Their experts sleep for each row.

// stepMillis waits, and returns the mean time of the steps in the 8 s after that.
func (j *job) stepMillis(after time.Duration) float64 {
	time.Sleep(after)
	first := j.ranks[0].Count()
	time.Sleep(8 * time.Second)
	lines, sum := j.ranks[0].Lines()[first:], time.Duration(0)
	for _, line := range lines {
		sum += parseRound(line).Time
	}
	return 1000 * sum.Seconds() / float64(len(lines))
}

// mostRows returns the mean rows of the busiest rank in the last steps. A busy machine does not change that.
func (j *job) mostRows() (most float64) {
	const steps = 30
	for _, p := range j.ranks {
		lines, rows := p.Lines(), 0
		for _, line := range lines[max(len(lines)-steps, 0):] {
			rows += parseRound(line).Rows
		}
		most = max(most, float64(rows)/steps)
	}
	return most
}

// BenchmarkSlowRank makes one of six ranks five times slower for 40 s, lets it recover, and then kills it.
func BenchmarkSlowRank(b *testing.B) {
	const rank = 3
	j := startJob(b, jobArgs{Slots: 24, Policy: ep.Rerun, Sleeps: true})
	change := func(slowness int, unit string) time.Duration {
		began := time.Now()
		j.tell(rank, "slowness", slowness)
		j.until(0, unit, func(r round) bool { return r.Speeds[rank] < FullSpeed == (slowness > 1) })
		b.ReportMetric(time.Since(began).Seconds(), unit)
		return time.Since(began)
	}
	healthy := j.stepMillis(time.Second)
	b.ReportMetric(j.mostRows(), "healthy-rows")
	slow := j.stepMillis(10*time.Second - change(5, "s-to-reroute"))
	b.ReportMetric(j.mostRows(), "slow-rows")
	lasting := j.stepMillis(14 * time.Second)
	recovered := j.stepMillis(20*time.Second - change(1, "s-to-recover"))
	b.ReportMetric(j.mostRows(), "recovered-rows")
	j.requireUndisturbed()
	j.kill(rank)
	j.untilSettled(0, jobRanks-1)
	killed := j.stepMillis(0)
	for unit, value := range map[string]float64{
		"healthy-ms": healthy, "slow-ms": slow, "killed-ms": killed, "ns/op": 0,
		"slow/killed": slow / killed, "lasting/killed": lasting / killed, "recovered/healthy": recovered / healthy,
	} {
		b.ReportMetric(value, unit)
	}
}

// BenchmarkHealthyRanks counts the changes of speeds in 10 minutes, with 20% of noise and a hot expert.
func BenchmarkHealthyRanks(b *testing.B) {
	j := startJob(b, jobArgs{Slots: 24, RebalanceEvery: -1, Policy: ep.Rerun, Sleeps: true, Noise: 0.2, Hot: 0.25})
	time.Sleep(10 * time.Minute)
	j.untilSettled(0, jobRanks)
	rounds, changes := j.history(), 0
	for n := 1; n < len(rounds); n++ {
		if !slices.Equal(rounds[n].Speeds, rounds[n-1].Speeds) {
			changes++
		}
	}
	b.ReportMetric(float64(changes), "changes")
	b.ReportMetric(float64(len(rounds)), "steps")
	b.ReportMetric(0, "ns/op")
}
