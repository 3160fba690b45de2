package pace

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/route"
)

// follow returns the speed of rank 0 after each window. sample gets the rows that its speed would give a rank.
func follow(windows int, sample func(window, rank int, rows int64) Sample) (speeds []int) {
	var t Tracker
	for window := range windows {
		samples := []Sample{sample(window, 0, 10*int64(t.Speed()))}
		for rank := 1; rank < 6; rank++ {
			samples = append(samples, sample(window, rank, 1000))
		}
		t.Observe(samples, 0, Window)
		speeds = append(speeds, t.Speed())
	}
	return speeds
}

func millis(n int64) time.Duration { return time.Duration(n) * time.Millisecond }

func TestHealthyRanksKeepTheirSpeed(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	only := func(condition bool, n int64) int64 { return map[bool]int64{true: n}[condition] }
	for name, sample := range map[string]func(window, rank int, rows int64) Sample{
		"noise and a hot expert": func(_, rank int, rows int64) Sample {
			rows += only(rank == 0, 2*rows)
			return Sample{rows, millis(rows * (80 + random.Int64N(41)) / 100)}
		},
		"pauses": func(window, rank int, rows int64) Sample {
			return Sample{rows, millis(rows + only(rank == 0 && window%3 > 0, 9000))}
		},
		"all are slow": func(window, _ int, rows int64) Sample {
			return Sample{rows, millis(rows + only(window > 9, 4*rows))}
		},
		"few rows": func(_, rank int, rows int64) Sample { return Sample{rows - only(rank == 0, 990), millis(500)} },
		"no rows":  func(_, rank int, rows int64) Sample { return Sample{only(rank > 0, rows), millis(500)} },
		"idle":     func(_, rank int, rows int64) Sample { return Sample{rows, millis(1 + only(rank == 0, 9))} },
	} {
		require.Equal(t, Full, slices.Min(follow(600, sample)), name)
	}
}

func TestRecoveryIsNoticedDespiteFixedCosts(t *testing.T) {
	for fixed, within := range map[int64]int{0: 3, 100: 9, 500: 24} {
		speeds := follow(100, func(window, rank int, rows int64) Sample {
			s := Sample{rows, millis(fixed + rows*(1000-fixed)/1000)}
			if rank == 0 && window < 30 {
				s.Busy *= 5
			}
			return s
		})
		require.Equal(t, []int{Full, Full, 20}, speeds[:3])
		require.LessOrEqual(t, slices.Max(speeds[3:30]), 20)
		require.Equal(t, Full, slices.Min(speeds[30+within:]), "fixed cost %d: %v", fixed, speeds)
	}
}

func TestSharesBalanceTime(t *testing.T) {
	loads := slices.Repeat([]int64{100}, 48)
	for _, primaryOnly := range []bool{false, true} {
		p, err := route.AcrossHosts(48, []uint64{1, 1, 2, 2, 3, 3}, 2)
		require.NoError(t, err)
		p.Spread, p.PrimaryOnly = true, primaryOnly
		speeds := slices.Repeat([]int{Full}, 6)
		require.Nil(t, Shares(p, speeds, loads))
		healthy := divide(p, speeds, loads).longest()
		speeds[3] = 20
		p.Shares = Shares(p, speeds, loads)
		require.NoError(t, p.Validate())
		d := divide(p, speeds, loads)
		require.LessOrEqual(t, d.longest(), healthy*125/100)
		require.Positive(t, d.rows[3])
		for _, e := range p.Resident(3) {
			require.Equal(t, 3, p.Owner(e, route.Ranks{1 << 3}, 3), "it is still a replica")
		}

		noisy := slices.Clone(loads)
		noisy[7] += 20
		require.Equal(t, p.Shares, Shares(p, speeds, noisy))
	}
}
