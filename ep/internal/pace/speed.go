// Package pace decides which ranks are slow, and how replicas share their rows so that all ranks finish
// together. It is pure, and uses only integers, so that all ranks decide alike.
package pace

import (
	"slices"
	"time"
)

const (
	// Full is the speed of a healthy rank. Speeds are in percent of the typical rank's.
	Full = 100
	// Window is the least time over which the ranks are compared.
	Window = time.Second

	slowest   = 2  // the lowest speed
	slowBelow = 66 // a healthy rank becomes slow below this speed
	fullFrom  = 80 // a slow rank becomes healthy from this one

	agreeing = 3  // the windows in a row that must ask for a change; a single pause is in only one
	lasting  = 20 // the windows after which a slowness is worth moving experts
	review   = 5  // the windows between two examinations of the shares
)

// Sample is what one rank's experts have done in a window.
type Sample struct {
	Rows int64
	Busy time.Duration
}

// cost returns the time of 16 rows, which is positive.
func (s Sample) cost() int64 { return max(16*int64(s.Busy)/s.Rows, 1) }

// Tracker follows the speed of one rank. Each rank runs its own and announces the result, so a rank that
// joins needs no history. The zero value is a healthy rank.
type Tracker struct {
	reduced int   // the speed, or 0 for Full
	wishes  []int // the speeds that the last windows have asked for, all on the same side of the present one
	slowFor int   // in windows
}

// Speed returns the speed for which the rank should get rows.
func (t *Tracker) Speed() int {
	if t.reduced == 0 {
		return Full
	}
	return t.reduced
}

// Lasting reports whether the rank has been slow for so long that experts should move.
func (t *Tracker) Lasting() bool { return t.slowFor >= lasting }

// Observe takes the samples of all ranks for a window of the given length. It reports whether the shares
// should be examined again, because the loads may have shifted.
func (t *Tracker) Observe(samples []Sample, rank int, length time.Duration) (examine bool) {
	wish, known := t.wish(samples, rank, length)
	if !known {
		return false
	}
	speed := t.Speed()
	turned := len(t.wishes) > 0 && t.wishes[0] < speed != (wish < speed)
	if wish == speed || turned {
		t.wishes = t.wishes[:0]
	}
	if wish != speed {
		t.wishes = append(t.wishes, wish)
	}
	if len(t.wishes) == agreeing {
		slices.Sort(t.wishes)
		t.reduced, t.wishes = t.wishes[agreeing/2]%Full, t.wishes[:0]
	}
	t.slowFor++
	if t.reduced == 0 {
		t.slowFor = 0
	}
	return t.slowFor > 0 && t.slowFor%review == 0
}

// wish returns the speed that one window asks for. It is unknown if no other rank has had rows.
func (t *Tracker) wish(samples []Sample, rank int, length time.Duration) (wish int, known bool) {
	var costs []int64
	var times []time.Duration
	for r, s := range samples {
		if s.Rows > 0 && r != rank {
			costs, times = append(costs, s.cost()), append(times, s.Busy)
		}
	}
	if len(costs) == 0 {
		return 0, false
	}
	own, speed := samples[rank], t.Speed()
	if own.Rows <= 0 { // without rows, its recovery would never be noticed
		return rounded(2 * int64(speed)), true
	}
	slices.Sort(costs)
	slices.Sort(times)
	cost, busy := costs[(len(costs)-1)/2], times[len(times)/2]
	measured := rounded((Full*cost-1)/own.cost() + 1) // rounded up, so that the lowest speeds can rise
	// A few rows take long for each on any rank. So a rank is slow only if it also keeps the others waiting.
	holdsUp := own.Busy > busy+busy/4 && own.Busy-busy > length/10
	slower := measured < min(slowBelow, speed-speed/8)
	if slower && holdsUp || measured > speed+speed/10 {
		return measured, true
	}
	return speed, true
}

func rounded(speed int64) int {
	if speed >= fullFrom {
		return Full
	}
	return int(max(speed, slowest))
}
