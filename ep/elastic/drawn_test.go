package elastic

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/internal/testing/long"
)

// With the policy Fail, even a loss between two steps would fail one.
func TestAllRanksAreReplacedByDrains(t *testing.T) {
	j := startJob(t, jobArgs{Slots: 21, Arrays: true, Overlap: true, Policy: ep.Fail})
	for rank := range jobRanks {
		j.drain(rank)
		j.start(rank)
		require.Positive(t, j.untilSettled(rank, jobRanks).Held)
	}
	j.requireUndisturbed()

	j.kill(0)
	j.untilSettled(1, jobRanks-1)
	j.untilSettled(1, jobRanks-1)
	repeats := 0
	for _, r := range j.history() {
		repeats += r.Repeats
	}
	require.Positive(t, repeats, "the death of a rank that was once drained is still reported")
}

func TestDrainWithoutRoom(t *testing.T) {
	for why, args := range map[string]jobArgs{
		"can hold 80 experts": {Slots: 20}, "SERRY_MIN_SIZE": {Slots: 40, MinSize: 5},
	} {
		j := startJob(t, args)
		j.drain(0)
		for _, rank := range []int{2, 4} {
			j.tell(rank, "draining", 1)
			require.Contains(t, j.until(rank, "a refusal", func(r round) bool { return r.Refusal != "" }).Refusal, why)
		}
		j.tell(2, "draining", 0)
		j.until(2, "the end of its request", func(r round) bool { return !r.Draining })
		j.start(0)
		j.drain(4)
		require.Positive(t, j.untilSettled(2, jobRanks-1).Held)
		j.drain(0, 1, 2, 3, 5)
		j.requireUndisturbed()
	}
}

func TestDrawnSlowRanksDrainsAndKills(t *testing.T) {
	seeds := uint64(1)
	if long.Enabled {
		seeds = 24
	}
	for seed := range seeds {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 87))
			args := jobArgs{
				Seed: seed, Slots: 25 + random.IntN(12), RebalanceEvery: []int{-1, 25}[random.IntN(2)],
				Arrays: seed%2 == 1, PrimaryOnly: seed%3 == 2, Overlap: random.IntN(2) == 0, Noise: 0.2,
				Policy: []ep.Policy{ep.Rerun, ep.Fail}[random.IntN(2)],
			}
			if args.Policy == ep.Rerun {
				args.MaxRows = 500 * random.IntN(2)
			}
			t.Logf("%+v", args)
			j := startJob(t, args)
			events := []func(*rand.Rand){j.slowAndRecover, j.killWhileSlow, j.killWhileDraining}
			for _, i := range random.Perm(len(events)) {
				events[i](random)
			}
			j.drain(0, 1, 2, 3, 4, 5)
			j.history()
		})
	}
}

func TestDrawnLossesWithAttentionRanks(t *testing.T) {
	seeds := uint64(2)
	if long.Enabled {
		seeds = 12
	}
	for seed := range seeds {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 127))
			args := jobArgs{
				Seed: seed, Slots: 33 + random.IntN(12), RebalanceEvery: []int{-1, 25}[random.IntN(2)], Policy: ep.Rerun,
				Arrays: seed%2 == 1, PrimaryOnly: seed%3 == 2, Overlap: random.IntN(2) == 0,
				Attention: random.Perm(jobRanks)[:1+random.IntN(2)],
			}
			t.Logf("%+v", args)
			j := startJob(t, args)
			for _, rank := range random.Perm(jobRanks)[:4] {
				if random.IntN(2) == 0 {
					j.kill(rank)
				} else {
					j.drain(rank)
				}
				j.untilSettled((rank+1)%jobRanks, jobRanks-1)
				j.replace(rank)
			}
			for _, rank := range args.Attention {
				r := j.untilSettled(rank, jobRanks)
				require.True(t, r.Held == 0 && r.Rows == 0 && r.Speeds[rank] == FullSpeed, "%+v", r)
			}
			j.drain(0, 1, 2, 3, 4, 5)
			j.history()
		})
	}
}

func (j *job) slowDown(rank int) {
	j.tell(rank, "slowness", 5)
	j.until(rank, "fewer rows", func(r round) bool { return r.Speeds[rank] < 30 && r.Rows < 50 })
}

func (j *job) speedUp(rank int) {
	j.tell(rank, "slowness", 1)
	j.until(rank, "its rows", func(r round) bool { return slices.Min(r.Speeds) == FullSpeed && r.Rows > 100 })
}

func (j *job) replace(ranks ...int) {
	for _, rank := range ranks {
		j.start(rank)
	}
	for _, rank := range ranks {
		j.untilSettled(rank, jobRanks)
	}
}

func (j *job) slowAndRecover(random *rand.Rand) {
	slow := random.IntN(jobRanks)
	j.slowDown(slow)
	r := j.until(slow, "further replicas", func(r round) bool { return r.LeastFast >= 2 && r.Rows > 0 })
	require.True(j, r.SurvivesHost)
	named := func() bool { return strings.Contains(j.ranks[0].Stderr(), fmt.Sprintf("rank %d is slow", slow)) }
	require.Eventually(j, named, limit, 10*time.Millisecond, "the lowest rank logs it")
	j.speedUp(slow)
}

// The slow rank may have the last replica of the victim's experts.
func (j *job) killWhileSlow(random *rand.Rand) {
	slow, victim := random.IntN(jobRanks), random.IntN(jobRanks)
	j.slowDown(slow)
	time.Sleep(time.Duration(random.IntN(400)) * time.Millisecond)
	j.kill(victim)
	j.replace(victim)
	j.speedUp(slow)
}

// The victim is the draining rank, or on another host, because a host's last rank is missed only by heartbeats.
func (j *job) killWhileDraining(random *rand.Rand) {
	drained, slow := random.IntN(jobRanks), random.IntN(jobRanks)
	victim := (drained + 2*random.IntN(3)) % jobRanks
	j.slowDown(slow)
	j.tell(drained, "draining", 1)
	_, _ = j.ranks[drained].Find(0, limit, func(line string) bool { return parseRound(line).Draining })
	time.Sleep(time.Duration(random.IntN(20000)) * time.Microsecond)
	j.kill(victim)
	if victim != drained {
		j.start(victim)
		j.drain(drained)
	}
	j.replace(drained)
	j.speedUp(slow)
}
