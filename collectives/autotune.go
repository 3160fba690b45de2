package collectives

import (
	"math"
	"math/bits"
	"slices"
	"time"

	"github.com/serry-project/serry/device/cma"
)

// Whether a single copy (singlecopy.go) beats two, and whether a result is better written past the caches, depends on what it costs to pin
// pages, on which caches the ranks share at the moment and on where the program has left its buffers. So the operations themselves are
// timed, from the last rank's entry to the last one's end: now and then a few of a kind and size with, and a few without. The first
// member keeps the score, and says with each operation which way the next one like it should go. All of this is hints: ranks that
// go different ways meet in the slots.

// way is how an operation is to go.
type copyMode uint8

const (
	modeNonTemporal copyMode = 1 << iota // its result is written past the caches
	modeSingleCopy
	modeTimed
)

const (
	trialRuns   = 4    // operations each way; the slower half does not count: it has found cold caches, or was interrupted
	minTrialGap = 16   // operations after a trial that has changed the choice
	maxTrialGap = 1024 // and after several that have not
	minGain     = 1.05 // what either has to win: it costs who reads the result, or who would rather compute than be read
	never       = math.MaxInt64
)

// class is operations that are alike.
type tuningClass struct {
	next copyMode

	// Of the first member.
	best, trying copyMode
	scores       [2]score // of wayFar and wayLent
	begun, ended [2]int   // operations of the trial, without and with what it is trying
	took         [2][trialRuns]time.Duration
}

type score struct {
	gain         float64 // -1 to 1, over the last trials
	rest, rested int     // operations until the next trial, and before the last
}

// begin notes an operation, for which there are these options. It says whether end wants its time, and which way the next should go.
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

// ways is what a Comm has learned in a version.
type autotuner struct {
	epoch uint64
	sizes map[uint32]*tuningClasses // by kind, logarithm of the size, and whether in place
	timed []timedOp                 // whose times are still to be collected
}

// classes tells operations apart whose output is that of the one before, and so likely to be in a cache.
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

// copies is the size of an operation that does nothing else, if possible the same on all ranks; 0 of others.
func (o *Op) copies() int {
	switch o.Kind {
	case AllGather, Broadcast, AllToAll:
		return o.Call.out
	case Gather, Scatter:
		return o.all
	}
	return 0
}

// leastLent is the size below which a single copy is not even tried.
func (s Shape) minSingleCopyBytes() int { return max(1, s.small()) }

// chooseWay says whether an operation, whose slot is free, should try a single copy.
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

// collectTimes scores the operations that all have completed, now that the slot of o is free.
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

// noteWay takes the first member's advice at the end of an operation, and shows what that took here.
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
