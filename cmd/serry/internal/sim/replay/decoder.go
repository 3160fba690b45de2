package replay

import (
	"cmp"
	"container/heap"
	"slices"

	"github.com/serry-project/serry/internal/proxy/cost"
)

// segment is a number of decode steps that take the same time.
type segment struct{ steps, seconds float64 }

// decoder runs a continuous batch. The time of a step changes only when a job joins or leaves, so steps are not simulated singly.
type decoder struct {
	*cluster
	waiting  []*job // jobs that wait for memory
	running  timers // by the step at which each job ends
	tokens   int
	steps    float64 // the number of steps done so far
	updated  float64
	segments []segment
	version  int // identifies the current timer for the next job's end; earlier timers do nothing
	scratch  []segment
}

// context is the mean number of tokens that a job holds.
func (j *job) context() int { return j.Input + j.Output/2 }

func (d *decoder) step() float64 { return d.DecodeScale * cost.Step(len(d.running), d.tokens).Sum() }

func (d *decoder) advance() {
	if len(d.running) == 0 {
		d.segments = d.segments[:0]
	} else if d.now > d.updated {
		s := segment{seconds: d.step()}
		s.steps = (d.now - d.updated) / s.seconds
		d.steps, d.segments = d.steps+s.steps, append(d.segments, s)
	}
	d.updated = d.now
}

func (d *decoder) admit(j *job) {
	d.advance()
	d.waiting = append(d.waiting, j)
	d.schedule()
}

// schedule starts the waiting jobs that fit, and sets a timer for the next one to end.
func (d *decoder) schedule() {
	for len(d.waiting) > 0 && (len(d.running) == 0 || d.tokens+d.waiting[0].context() <= d.DecodeTokens) {
		j := d.waiting[0]
		d.waiting, d.tokens = d.waiting[1:], d.tokens+j.context()
		j.ttft, j.segment = d.now-j.arrival, len(d.segments)
		d.scheduler.Decoding(d.now, j.ticket)
		heap.Push(&d.running, timer{at: d.steps + float64(max(j.Output-1, 0)), action: func() { d.end(j) }})
	}
	d.version++
	if len(d.running) == 0 {
		return
	}
	version := d.version
	d.after(max(0, d.running[0].at-d.steps)*d.step(), func() {
		if version == d.version {
			d.advance()
			heap.Pop(&d.running).(timer).action()
			d.schedule()
		}
	})
}

func (d *decoder) end(j *job) {
	d.tokens -= j.context()
	d.scheduler.Finish(d.now, j.ticket, j.Output)
	d.tally.finish(&d.Policy, j.ttft, d.tbt(j))
}

// tbt returns the mean of the longest tenth of a job's intervals between tokens, as the paper defines TBT, or 0 if it has none.
func (d *decoder) tbt(j *job) float64 {
	if j.Output < 2 {
		return 0
	}
	d.scratch = append(d.scratch[:0], d.segments[j.segment:]...)
	slices.SortFunc(d.scratch, func(a, b segment) int { return cmp.Compare(b.seconds, a.seconds) })
	tenth := float64(j.Output-1) / 10
	left, sum := tenth, 0.0
	for _, s := range d.scratch {
		n := min(left, s.steps)
		left, sum = left-n, sum+n*s.seconds
	}
	return sum / tenth
}
