package collectives

import (
	"math"
	"math/bits"
	"slices"
	"time"

	"github.com/serry-project/serry/device/cma"
)

// The autotuner decides whether an operation uses a single copy (singlecopy.go), and whether its result is written with non-temporal
// stores. Both depend on the cost of pinning pages, on which caches the ranks currently share, and on where the program's buffers are.
// process_vm_readv can be twice as slow as the staging buffers for one operation and a fifth faster for another, and no model of costs
// predicts which.
//
// So the program's own operations are timed, from the last rank's entry to the last rank's end. A trial runs a few operations of one class
// with an option, and a few without. A class is a kind of operation with a range of sizes. The member with the lowest rank keeps the
// scores. With each operation, it publishes the mode that all ranks should use for the next one of that class. All of this is advisory:
// ranks that choose different modes fall back to the staging buffers.

// copyMode is a set of options for one operation.
type copyMode uint8

const (
	modeNonTemporal copyMode = 1 << iota // write the result with non-temporal stores
	modeSingleCopy
	modeTimed
)

const (
	trialRuns   = 4    // the operations timed per mode; the slower half is ignored, since cold caches or interrupts may have slowed it
	minTrialGap = 16   // the operations until the next trial, after a trial that changed the choice
	maxTrialGap = 1024 // the operations until the next trial, after several trials that changed nothing
	minGain     = 1.05 // an option must be this much faster to be chosen, because it has costs that the trial does not measure
	never       = math.MaxInt64
)

// tuningClass is the tuning state for operations of one kind and similar size.
type tuningClass struct {
	next copyMode

	// Only the member with the lowest rank uses the remaining fields.
	best, trying copyMode
	scores       [2]score // one for modeNonTemporal, and one for modeSingleCopy
	begun, ended [2]int   // the operations of the current trial; index 0 counts those without the option on trial, and 1 those with it
	took         [2][trialRuns]time.Duration
}

type score struct {
	gain         float64 // how much the option helped in the last trials, from -1 to 1
	rest, rested int     // the operations left until the next trial, and the length of the previous pause
}

// begin records the start of an operation that runs in mode w, and for which the given options are possible. It reports whether the caller
// must time the operation and pass that time to end. It also returns the mode for the next operation of the class.
func (k *tuningClass) begin(w, options copyMode) (counts bool, next copyMode) {
	for i := range k.scores {
		s := &k.scores[i]
		s.rest--
		if s.rest < 0 && k.trying == 0 {
			k.trying = options & (1 << i)
		}
	}
	if k.trying == 0 {
		return false, k.best
	}
	counts = w&modeTimed != 0 && k.begun[k.side(w)] < trialRuns
	if counts {
		k.begun[k.side(w)]++
	}
	for _, w := range [...]copyMode{k.best, k.best ^ k.trying} {
		if k.begun[k.side(w)] < trialRuns {
			return counts, w | modeTimed
		}
	}
	return counts, k.best
}

func (k *tuningClass) side(w copyMode) copyMode { return min(w&k.trying, 1) }

func (k *tuningClass) end(w copyMode, took time.Duration) {
	side := k.side(w)
	k.took[side][k.ended[side]] = took
	k.ended[side]++
	if k.ended != [2]int{trialRuns, trialRuns} {
		return
	}
	without, with := fasterHalf(k.took[0][:]), minGain*fasterHalf(k.took[1][:])
	gain, s := (without-with)/(without+with), &k.scores[k.trying/2]
	s.rest = minTrialGap
	if gain > 0 == (k.best&k.trying != 0) {
		s.rest = min(4*max(s.rested, minTrialGap), maxTrialGap)
	}
	s.gain, s.rested = (s.gain+gain)/2, s.rest
	k.best &^= k.trying
	if s.gain > 0 {
		k.best |= k.trying
	}
	k.trying, k.begun, k.ended = 0, [2]int{}, [2]int{}
}

func fasterHalf(took []time.Duration) (sum float64) {
	slices.Sort(took)
	for _, d := range took[:len(took)/2] {
		sum += float64(max(d, 1))
	}
	return sum
}

// autotuner holds the measurements of one version. It is owned by the driver.
type autotuner struct {
	epoch uint64
	sizes map[uint32]*tuningClasses // the key combines the kind, the logarithm of the size, and whether the operation is in place
	timed []timedOp                 // operations whose times have not been collected yet
}

// tuningClasses separates operations that reuse the previous output buffer, which is probably cached, from the others.
type tuningClasses struct {
	out         uint64
	same, other tuningClass
}

func (w *autotuner) classOf(o *Op) *tuningClass {
	if w.epoch != o.Ver.Epoch || w.sizes == nil {
		*w = autotuner{epoch: o.Ver.Epoch, sizes: map[uint32]*tuningClasses{}}
	}
	key := uint32(o.Kind)<<8 | uint32(bits.Len(uint(o.copies())))<<1
	if overlap(o.In, o.Out) {
		key++
	}
	k := w.sizes[key]
	if k == nil {
		k = new(tuningClasses)
		w.sizes[key] = k
	}
	out := cma.Addr(o.Out)
	if len(o.Outs) > 0 {
		out = cma.Addr(o.Outs[0])
	}
	if out == k.out {
		return &k.same
	}
	k.out = out
	return &k.other
}

type timedOp struct {
	size *tuningClass
	mode copyMode
	seq  uint64
}

// copies returns the size of an operation that only copies data, and 0 for a reduction or any other kind. The size is equal on all ranks
// where the kind of operation allows that.
func (o *Op) copies() int {
	switch o.Kind {
	case AllGather, Broadcast, AllToAll:
		return o.Call.out
	case Gather, Scatter:
		return o.all
	}
	return 0
}

// minSingleCopyBytes returns the size below which a single copy is never tried.
func (s Shape) minSingleCopyBytes() int { return max(1, s.small()) }

// chooseMode sets the operation's mode, and reports whether it should try a single copy. Its staging buffer must be free.
func (cp *singleCopyPath) chooseMode(o *Op) bool {
	v, l, s := o.Ver, &o.lending, cp.stagingOf(cp.own, o)
	if len(v.remotes) > 0 || len(v.locals) == 0 || slices.ContainsFunc(v.locals, func(p *peer) bool { return p.Private == nil }) {
		return false
	}
	if cp.cfg.Arena.AlwaysLend {
		return true
	}
	l.size = cp.tuner.classOf(o)
	l.mode = l.size.next
	if l.mode&modeTimed != 0 {
		s.began.Store(uint64(cp.mem.Now()))
	}
	if cp.cfg.Rank < v.locals[0].Rank {
		cp.collectTimes(o)
		options := modeSingleCopy
		if !o.out.nonTemporal && o.copies() > 2*cp.cfg.Shape.eager() {
			options |= modeNonTemporal
		}
		counts, next := l.size.begin(l.mode, options)
		if counts {
			cp.tuner.timed = append(cp.tuner.timed, timedOp{l.size, l.mode, o.Seq})
		}
		s.advice.Store(o.lends() | uint64(next))
	}
	o.out.nonTemporal = o.out.nonTemporal || l.mode&modeNonTemporal != 0
	return l.mode&modeSingleCopy != 0
}

// collectTimes scores the earlier timed operations. o's staging buffer must be free, which proves that all ranks have completed them.
func (cp *singleCopyPath) collectTimes(o *Op) {
	cp.tuner.timed = slices.DeleteFunc(cp.tuner.timed, func(t timedOp) bool {
		if t.seq+uint64(cp.cfg.Shape.Depth) > o.Seq {
			return false
		}
		i := cp.stagingIndex(t.seq, 0)
		took := cp.own.staging[i].took.Load()
		for _, p := range o.Ver.locals {
			took = max(took, p.area.Load().staging[i].took.Load())
		}
		t.size.end(t.mode, time.Duration(min(took, never)))
		return true
	})
}

// recordMode runs at the end of an operation. It adopts the mode that the lowest rank has chosen for the next operation, and publishes the
// time that this rank measured.
func (cp *singleCopyPath) recordMode(o *Op) {
	l, own := &o.lending, cp.stagingOf(cp.own, o)
	first := own
	if p := o.Ver.locals[0]; p.Rank < cp.cfg.Rank {
		first = cp.stagingOf(p.area.Load(), o)
	}
	l.size.next = 0
	if w := first.advice.Load() ^ o.lends(); w <= uint64(modeNonTemporal|modeSingleCopy|modeTimed) {
		l.size.next = copyMode(w)
	}
	took := uint64(0)
	switch {
	case l.mode&modeTimed == 0:
	case l.mode&modeSingleCopy != 0 && !l.open:
		took = never
	default:
		began := own.began.Load()
		for _, p := range o.Ver.locals {
			began = max(began, cp.stagingOf(p.area.Load(), o).began.Load())
		}
		took = uint64(cp.mem.Now()) - began
	}
	if own.took.Load() != took {
		own.took.Store(took)
	}
}
