package metrics

import (
	"math"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/ops"
)

// Cause is the evidence on which a process is suspected to have failed.
type Cause uint8

// The causes.
const (
	RobustFutex Cause = iota + 1 // the kernel has marked the robust futex of a process on this host
	Pidfd                        // the kernel has reported its exit through a pidfd
	EOF                          // its socket was closed
	Goodbye                      // it closed its mesh
	Heartbeat                    // a process on another host sent nothing for the heartbeat limit
	Voucher                      // other members have seen its death, or do not hear it
	Deadline                     // it was late for an operation
	Unreachable                  // it and another member cannot reach each other
	NoWord                       // it did not answer during a view change
	Replaced                     // a new incarnation asks for its slot
	Told                         // a view without it arrived, and this process does not know why
	Launcher                     // the launcher of another host has seen it exit
	numCauses
)

var causeNames = [numCauses]string{RobustFutex: "robust_futex", Pidfd: "pidfd", EOF: "eof", Goodbye: "goodbye", Heartbeat: "heartbeat",
	Voucher: "voucher", Deadline: "deadline", Unreachable: "unreachable", NoWord: "no_word", Replaced: "replaced", Told: "told", Launcher: "launcher"}

func (c Cause) String() string {
	if c > 0 && c < numCauses {
		return causeNames[c]
	}
	return "unknown"
}

// Durations are counted in the buckets of Prometheus' native histograms of schema 2, whose limits are powers of the fourth root of two.
// Bucket i ends at 2^((i+bucketLow)/4) seconds. The first and the last bucket also count all shorter and longer durations.
const (
	schema     = 2
	bucketLow  = -24 << schema // 60 ns
	bucketHigh = 10 << schema  // 17 minutes
	numBuckets = bucketHigh - bucketLow + 1
)

// The mantissas of 2^(1/4), 2^(1/2) and 2^(3/4) as float64.
var (
	quarter1 = math.Float64bits(math.Exp2(0.25)) & (1<<52 - 1)
	quarter2 = math.Float64bits(math.Exp2(0.50)) & (1<<52 - 1)
	quarter3 = math.Float64bits(math.Exp2(0.75)) & (1<<52 - 1)
)

// bucketOf returns the index of a duration's bucket.
func bucketOf(d time.Duration) int {
	if d <= 0 {
		return 0
	}
	b := math.Float64bits(float64(d) * 1e-9)
	exp, frac := int(b>>52)-1023, b&(1<<52-1)
	i := exp<<schema - bucketLow
	switch {
	case frac > quarter3:
		i += 4
	case frac > quarter2:
		i += 3
	case frac > quarter1:
		i += 2
	case frac > 0:
		i++
	}
	return min(max(i, 0), numBuckets-1)
}

// perOp holds the counters of one kind of operation in one lane. buckets counts the successful operations by duration, and by counts the
// others by outcome.
type perOp struct {
	buckets [numBuckets]atomic.Uint64
	nanos   atomic.Uint64
	bytes   atomic.Uint64
	by      [ops.NumOutcomes]atomic.Uint64
	_       [128]byte // padding, so that other cores' counters are on other cache lines
}

// Lane counts the operations of one group, or of a few. An operation costs three atomic additions, which are rarely contended. A nil Lane
// counts nothing.
type Lane struct{ ops [ops.NumOps]perOp }

// Ended counts an operation that has ended, with this rank's input bytes and the time since it was issued. Bytes and time count only for a
// success. Ended does not allocate or lock, and is safe for concurrent use.
func (l *Lane) Ended(op ops.Op, out ops.Outcome, bytes int, took time.Duration) {
	if l != nil {
		l.ended(op, out, bytes, took)
	}
}

func (l *Lane) ended(op ops.Op, out ops.Outcome, bytes int, took time.Duration) {
	if op >= ops.NumOps || out >= ops.NumOutcomes {
		op, out = 0, 0 // an index that is never reported
	}
	p := &l.ops[op]
	if out != ops.OK {
		p.by[out].Add(1)
		return
	}
	if took > 0 {
		p.nanos.Add(uint64(took))
	}
	if bytes > 0 {
		p.bytes.Add(uint64(bytes))
	}
	p.buckets[bucketOf(took)].Add(1) // last, so that a reader who sees the count also sees the time and the bytes
}

// The values of the label "group".
const (
	groupWorld = "world"
	groupSub   = "sub"
)

// subLanes is the number of lanes that a process's subgroups share. With several, two busy groups rarely use the same one.
const subLanes = 8

// Counters holds a process's counts of events. They only grow. The zero value is ready to use, and all methods are safe for concurrent use.
// A process without metrics has a nil *Counters, whose methods do nothing.
type Counters struct {
	world Lane
	subs  [subLanes]Lane
	next  atomic.Uint32

	detections [numCauses]atomic.Uint64
	evictions  atomic.Uint64
	rejoins    atomic.Uint64
	views      atomic.Uint64
	_          [128]byte
}

// Lane returns the lane for a new group. The world has its own, and subgroups take the others in turn.
func (c *Counters) Lane(world bool) *Lane {
	switch {
	case c == nil:
		return nil
	case world:
		return &c.world
	}
	return &c.subs[c.next.Add(1)%subLanes]
}

// Detected counts evidence against a process.
func (c *Counters) Detected(cause Cause) {
	if c != nil && cause > 0 && cause < numCauses {
		c.detections[cause].Add(1)
	}
}

// View counts an installed view, with the number of ranks that it has lost and the number of replacements that it has admitted.
func (c *Counters) View(lost, rejoined int) {
	if c != nil {
		c.views.Add(1)
		c.evictions.Add(uint64(lost))
		c.rejoins.Add(uint64(rejoined))
	}
}

// Counts is a copy of Counters at one time.
type Counts struct {
	Ops        []OpCounts // the kinds of operations that have run at least once
	Detections [numCauses]uint64
	Evictions  uint64
	Rejoins    uint64
	Views      uint64
}

// OpCounts holds the counts of one kind of operation, in the world or in all subgroups together.
type OpCounts struct {
	Group    string // "world" or "sub"
	Op       ops.Op
	Outcomes [ops.NumOutcomes]uint64
	Bytes    uint64
	Nanos    uint64
	Buckets  [numBuckets]uint64 // not cumulative; their sum is Outcomes[OK]
}

// Read returns the current counts. Each operation's counts are consistent with each other. If operations end too fast for that, the time
// and the bytes may include a few more operations than the count.
func (c *Counters) Read() *Counts {
	out := &Counts{}
	if c == nil {
		return out
	}
	for op := ops.Op(1); op < ops.NumOps; op++ {
		x := OpCounts{Group: groupWorld, Op: op}
		x.add(&c.world.ops[op])
		out.keep(x)
	}
	for op := ops.Op(1); op < ops.NumOps; op++ {
		x := OpCounts{Group: groupSub, Op: op}
		for i := range c.subs {
			x.add(&c.subs[i].ops[op])
		}
		out.keep(x)
	}
	for i := range c.detections {
		out.Detections[i] = c.detections[i].Load()
	}
	out.Evictions, out.Rejoins, out.Views = c.evictions.Load(), c.rejoins.Load(), c.views.Load()
	return out
}

func (c *Counts) keep(x OpCounts) {
	for _, n := range x.Outcomes {
		if n > 0 {
			c.Ops = append(c.Ops, x)
			return
		}
	}
}

// readTries limits how often a lane is read again because it has changed meanwhile.
const readTries = 16

func (x *OpCounts) add(p *perOp) {
	var a, b OpCounts
	a.read(p)
	for range readTries {
		b.read(p)
		if a == b {
			break
		}
		a = b
	}
	x.Bytes += a.Bytes
	x.Nanos += a.Nanos
	for i, n := range a.Buckets {
		x.Buckets[i] += n
	}
	for i, n := range a.Outcomes {
		x.Outcomes[i] += n
	}
}

// read reads the buckets first, because writers update them last.
func (x *OpCounts) read(p *perOp) {
	var n uint64
	for i := range p.buckets {
		x.Buckets[i] = p.buckets[i].Load()
		n += x.Buckets[i]
	}
	for i := range p.by {
		x.Outcomes[i] = p.by[i].Load()
	}
	x.Outcomes[ops.OK] = n
	x.Nanos, x.Bytes = p.nanos.Load(), p.bytes.Load()
}
