package sim

import (
	"math/rand/v2"
	"time"

	"github.com/serry-project/serry/internal/base/wire"
)

// Slowness must not cause more work. One seed in slowEvery therefore also runs a pair of worlds with the same program and
// the same crashes. In the second, the network or the hosts are slowFactor times slower, and so are the limits that users
// can set. It may send at most twice the frames.
//
// The slow world keeps the virtual clock, and the clocks of its processes run faster instead.
const (
	slowEvery  = 50
	slowFactor = 100
)

// pace tells what is slow in a world.
type pace uint8

const (
	drawn pace = iota // the world is not one of a pair
	fast
	slowNetwork
	slowHosts
)

// pairedKinds are the faults that cost the same ranks, however the threads interleave.
var pairedKinds = []Kind{Crash, CrashHost, Join}

func (p pace) factor() time.Duration {
	if p > fast {
		return slowFactor
	}
	return 1
}

// drawFate returns the generator from which the victims and their restarts are drawn.
func (w *World) drawFate() *rand.Rand {
	if w.pace == drawn {
		return w.rnd
	}
	return rand.New(rand.NewPCG(w.Seed, 0xfa7e))
}

// runPair adds the violations of a seed's pair of worlds to its result.
func (r *Runner) runPair(x *Result, o Options) {
	if x.Seed%slowEvery != 0 || len(o.Kinds) > 0 || len(x.Violations) > 0 {
		return
	}
	o.Kinds, o.Faults, o.Without, o.pace = pairedKinds, 2, nil, fast
	first := r.run(x.Seed, &o)
	frames, procs, faults, returns := first.frames, len(first.procs), first.faultsDigest(), first.Coverage.Returns
	x.Violations = first.Bad
	r.pool.giveBack(first)

	o.pace = slowNetwork + pace(x.Seed/slowEvery%2)
	w := r.run(x.Seed, &o)
	if w.faultsDigest() == faults { // another interleaving can change whom or when a fault hits
		x.Coverage.SlowPairs++
		// The program's tail runs until the faults are over, and a run ends wherever the last messages happen to be.
		work, slack := max(float64(w.Coverage.Returns)/float64(max(returns, 1)), 1), 4*procs
		if float64(w.frames.total()-slack) > 2*work*float64(frames.total()) {
			w.violate("P15", "a world that is %d times slower sends %d frames instead of %d: by kind, %v instead of %v",
				slowFactor, w.frames.total(), frames.total(), w.frames, frames)
		}
	}
	x.Violations = append(x.Violations, w.Bad...)
	if len(w.Bad) > 0 {
		x.Trace = w.Trace()
	}
	r.pool.giveBack(w)
}

func (w *World) faultsDigest() uint64 {
	return wire.Hash(wire.Hash(w.story, w.last.Digest()), uint64(len(w.procs)))
}

// frameCounts counts the frames that the processes have sent, by wire.Kind.
type frameCounts map[uint8]int

func (c frameCounts) total() (n int) {
	for _, count := range c {
		n += count
	}
	return n
}
