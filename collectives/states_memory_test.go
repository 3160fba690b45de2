package collectives

import (
	"fmt"
	"iter"
	"math/bits"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
)

// This file has the Memory for the state exploration (states_test.go). Each thread is a coroutine that pauses before it accesses a word
// that another thread may touch.
//
// These accesses are not scheduling points, because they commute with all steps of other threads:
//
//   - a caller's loads from its own area, since no other rank stores there (this is checked);
//   - stores to ack and allLocalEpoch, which no rank loads while contributions are in one piece (this is checked);
//   - the directory, since the areas are bound before the exploration begins;
//   - stores to completing once no view change is running or possible, since no rank loads it any more.
//
// The plain stores of a call's header run together with the preceding access, which clears the seal. A rank that reads the header in
// between finds the seal cleared afterwards in either order. The bytes of a contribution are stored in two halves.
//
// A caller also pauses after its decision, which separates the decision from the plain reads that follow. In a fine exploration it
// pauses after each load of a seal too.

// stKind identifies the purpose of a shared word.
type stKind uint8

const (
	stOther stKind = iota // the directory, the control table's index, or a generation; these are accessed only during set-up
	stDone
	stCompleting
	stPub
	stAck
	stNear
	stHold
	stDec
	stGen
	stSleep
)

func (k stKind) String() string {
	return [...]string{"other", "done", "completing", "pub", "ack", "near", "hold", "dec", "gen", "sleep"}[k]
}

// stMemory is the Memory of all ranks of the world.
type stMemory struct {
	w     *stWorld
	words map[stPlace]any
	cur   *stThread // the thread that is running; nil during set-up
}

type stPlace struct{ region, off int }

type stWord struct {
	m     *stMemory
	p     *atomic.Uint64
	kind  stKind
	owner int // the rank whose area holds the word; -1 for the host's control table
	slot  int
}

type stWord32 struct {
	m    *stMemory
	p    *atomic.Uint32
	kind stKind
}

func (m *stMemory) Word64(b []byte, off int) Word {
	at := stPlace{m.w.region(b), off}
	if x, ok := m.words[at]; ok {
		return x.(*stWord)
	}
	x := &stWord{m: m, p: host.Word64(b, off), owner: at.region}
	switch rel := off - firstArea; {
	case at.region < 0 && off >= wordIndex:
		x.kind = map[int]stKind{0: stDec}[off-wordIndex]
	case at.region < 0 || rel < 0:
	case rel < areaHeader:
		x.kind = map[int]stKind{0: stDone, 8: stNear, 128: stCompleting}[rel]
	default:
		x.slot = (rel - areaHeader) / m.w.shape.stagingStride()
		x.kind = map[int]stKind{pubOffset: stPub, ackOffset: stAck, holdOffset: stHold}[(rel-areaHeader)%m.w.shape.stagingStride()]
	}
	m.words[at] = x
	return x
}

func (m *stMemory) Word32(b []byte, off int) Word32 {
	at := stPlace{m.w.region(b), off}
	if x, ok := m.words[at]; ok {
		return x.(*stWord32)
	}
	x := &stWord32{m: m, p: host.Word32(b, off), kind: map[int]stKind{128: stGen, 256: stSleep}[off-wordIndex]}
	m.words[at] = x
	return x
}

// Copy copies in two halves, and lets other threads run in between.
func (m *stMemory) Copy(dst, src []byte) {
	t := m.cur
	if t == nil {
		copy(dst, src)
		return
	}
	t.access, t.slot, t.of = stOther, 0, -1
	if !m.w.cfg.reduced {
		t.pause("copy", 0)
	}
	n := copy(dst, src[:len(src)/2])
	t.pause("copy", 1)
	copy(dst[n:], src[n:])
}

func (m *stMemory) Yield()             {}
func (m *stMemory) Now() time.Duration { return 0 }
func (m *stMemory) Rand() uint32       { return 0 }

// Wait pauses until another thread wakes the word; there are no timeouts. In a reduced exploration the caller fell asleep with its last
// check, and pauses before it registers again. If it has paused since that check, as in a fine exploration, it sleeps only if no wake has
// happened meanwhile.
func (m *stMemory) Wait(w Word32, is uint32, _ time.Duration) {
	t := m.cur
	t.access, t.slot, t.of = stOther, 0, -1
	if m.w.cfg.reduced {
		t.asleep = t.begun == m.w.process(t) && (!t.hasGen || t.gen == w.(*stWord32).p.Load())
		return
	}
	t.pause("wait", 0)
	if w.(*stWord32).p.Load() != is {
		return
	}
	t.asleep = true
	t.pause("asleep", 0)
}

func (m *stMemory) Wake(Word32) {
	if m.w.cfg.stepwise() {
		m.cur.access, m.cur.slot, m.cur.of = stGen, 0, -1
		m.cur.pause("wake", 0)
	}
	for _, t := range m.w.threads {
		t.asleep = false
	}
}

// before pauses the thread before an access, unless the access commutes with all steps of other threads.
func (x *stWord) before(store bool) {
	t := x.m.cur
	if t == nil {
		return
	}
	w := x.m.w
	mine := x.owner == t.rank
	switch {
	case x.kind == stNear && store && mine:
		return
	case store && x.owner >= 0 && (!mine || t.loop):
		w.fail("%v stores in the %v of rank %d", t, x.kind, x.owner)
	case x.kind == stOther && x.owner >= 0 || x.kind == stHold || x.kind == stNear:
		w.fail("%v uses a word (%v) that has no place in this exploration", t, x.kind)
	case x.kind == stAck:
		if !store {
			w.fail("%v loads an ack word: it is no scheduling point in this exploration", t)
		}
		return
	case mine && !t.loop && !store, x.kind == stCompleting && store && w.scene().settled():
		return
	}
	op := "load"
	if store {
		op = "store"
	}
	joins := w.cfg.reduced && x.joins(t, store)
	t.access, t.slot, t.of = x.kind, x.slot, x.owner
	t.op = op
	if t.begins {
		t.begins = false
		t.decides()
	} else if !joins {
		t.pause(op, 0)
	}
}

// joins reports whether, in a reduced exploration, an access belongs to the same step as the thread's previous one.
func (x *stWord) joins(t *stThread, store bool) bool {
	switch x.kind {
	case stPub:
		return t.op == "copy" && store || t.op == "after" && t.access != stPub && !store
	case stDec:
		return t.access == stDec && t.op == "load" && store || t.closes && t.op == ""
	case stDone, stCompleting:
		return t.loop && x.m.w.oracle.named&(1<<x.owner) != 0
	}
	return false
}

func (x *stWord) Load() uint64 {
	x.before(false)
	v := x.p.Load()
	t := x.m.cur
	if t == nil {
		return v
	}
	if t.loop && !x.m.w.cfg.exact {
		t.tally(x, v)
	} else if x.kind == stDec && !t.loop && t.needed(controlWord(v)) {
		t.decided(controlWord(v))
	} else {
		t.saw(v)
		if x.kind == stPub && x.owner != t.rank {
			x.m.w.ranks[t.rank].look()
			if x.m.w.cfg.fine {
				if x.m.w.cfg.reduced {
					t.gen, t.hasGen = x.m.w.generation(), true
				}
				t.pause("after", 0)
			}
		}
	}
	return v
}

func (x *stWord) Store(v uint64) {
	x.before(true)
	x.p.Store(v)
}

func (x *stWord) CompareAndSwap(old, new uint64) bool {
	x.before(true)
	ok := x.p.CompareAndSwap(old, new)
	t := x.m.cur
	switch {
	case t == nil:
	case t.loop && ok && !x.m.w.cfg.exact:
		t.tally(x, new)
	case t.loop && !x.m.w.cfg.exact:
		t.hist = t.from // after a failed swap the event loop starts over, so forget what it has seen
	default:
		t.saw(uint64(b2i(ok)))
		if ok && !t.loop && x.kind == stDec {
			t.decided(controlWord(new))
		}
	}
	return ok
}

func b2i(b bool) int {
	if b {
		return 1
	}
	return 0
}

// generation returns the futex word, which waiters sleep on until it changes.
func (w *stWorld) generation() uint32 { return le.Uint32(w.words[wordIndex+128:]) }

// sleepers reports whether any thread is asleep, or may be.
func (w *stWorld) sleepers() bool {
	for _, t := range w.threads {
		if w.oracle.alive(t.rank) && (t.asleep || t.hasGen && t.gen == w.generation()) {
			return true
		}
	}
	return false
}

// before pauses the thread before an access to a futex or waiter word, unless the access belongs to the same step as the previous one.
func (x *stWord32) before(op string) {
	t := x.m.cur
	if t == nil {
		return
	}
	cfg, joins := &x.m.w.cfg, false
	if !cfg.stepwise() {
		joins = op != "load" || x.kind == stSleep && (t.access == stGen || cfg.reduced && !x.m.w.sleepers())
	}
	t.access, t.slot, t.of = x.kind, 0, -1
	t.op = op
	if !joins {
		t.pause(op, 0)
	}
}

// Load keeps the loaded value out of the thread's hash. Only whether the word still has that value later matters, and the state records
// that.
func (x *stWord32) Load() uint32 {
	x.before("load")
	v, t := x.p.Load(), x.m.cur
	switch {
	case t == nil:
	case x.kind == stGen:
		t.gen, t.hasGen, t.begun = v, !x.m.w.cfg.reduced, x.m.w.process(t)
	case x.m.w.cfg.stepwise():
		t.said, t.hasSaid = v, true
	default:
		return uint32(b2i(x.m.w.sleepers()))
	}
	return v
}

func (x *stWord32) Store(v uint32) {
	x.before("store")
	x.p.Store(v)
}

func (x *stWord32) CompareAndSwap(old, new uint32) bool {
	x.before("swap")
	t := x.m.cur
	if t != nil && !x.m.w.cfg.stepwise() {
		return true
	}
	if t != nil {
		t.hasSaid = false
	}
	return x.p.CompareAndSwap(old, new)
}

func (x *stWord32) Add(d uint32) uint32 {
	x.before("add")
	return x.p.Add(d)
}

// stThread is a rank's caller or its event loop, run as a coroutine.
type stThread struct {
	w    *stWorld
	rank int
	loop bool

	next   func() (struct{}, bool)
	stop   func()
	yield  func(struct{}) bool
	job    func(*stThread)
	killed bool

	stLocal
	asleep  bool
	hasGen  bool   // the thread has read gen from the futex word, and may sleep if the word still has that value
	gen     uint32 //
	hasSaid bool   // the thread is waking others, and has read said from the waiter word
	said    uint32 //
	begun   uint64 // its process's epoch when the thread began its last check before sleeping
	begins  bool   // in a reduced exploration: the thread is beginning that check, and its first access shares a step with registering as a waiter
	stTally
}

// stLocal is a thread's position. The code between two accesses depends only on hist and on what it reads from memory. hist is a hash of
// the explicit state at the start of the thread's current call, and of every value that it has read since.
type stLocal struct {
	hist     uint64
	version  uint64 // its process's epoch when the thread last ran
	mark     uint64 // the value of hist when the thread began to access the control word
	busy     bool   // the thread has a job
	over     bool   // the thread is a caller that has returned from all its operations
	deciding bool

	op     string // the action that the thread has paused before
	access stKind
	slot   int
	of     int
}

func (t *stThread) String() string {
	if t.loop {
		return fmt.Sprintf("loop of rank %d", t.rank)
	}
	return fmt.Sprintf("caller of rank %d", t.rank)
}

func (t *stThread) saw(v uint64) { t.hist = mix(t.hist, v) }

// decided is called when a caller finds its operation decided, or decides it. The values that it read from the control word before no
// longer matter, so they are dropped from its hash.
func (t *stThread) decided(d controlWord) {
	if t.w.cfg.exact {
		t.saw(uint64(d))
	} else {
		t.hist = mix(t.mark, uint64(d&^(1<<30-1<<16)))
	}
	t.pause("after", 0)
}

// needed reports whether control word d shows the caller's current operation, or a later one, as decided.
func (t *stThread) needed(d controlWord) bool {
	c := t.w.ranks[t.rank].comm
	return c.isCurrent(d, c.Current()) && d.closed() == 0 && d.seq() >= t.seq()
}

// stTally is what an event loop has read during its current job: the control word, and the progress of the ranks.
type stTally struct {
	from       uint64 // the thread's hist when the job began
	closes     bool   // the job closes the control word; otherwise it installs a view
	dec        controlWord
	completing uint64
	heard      uint8
	most       uint64
	each       uint64 // the progress of each rank, in one byte per rank
}

// tally records that an event loop has seen v. The progress of ranks outside the next view is irrelevant. Of the others only the highest
// progress matters, unless a second fault can remove that rank.
func (t *stThread) tally(x *stWord, v uint64) {
	switch x.kind {
	case stDec:
		t.dec = controlWord(v)
		t.hist = mix(t.from, v)
	case stCompleting:
		if t.w.oracle.named&(1<<x.owner) == 0 {
			t.completing = v
			t.saw(v)
		}
	case stDone:
		if c := t.w.ranks[t.rank].comm; t.w.oracle.named&(1<<x.owner) == 0 {
			t.heard |= 1 << x.owner
			n := c.reached(t.dec, c.Current(), t.completing, v)
			t.most, t.each = max(t.most, n), t.each&^(0xff<<(8*x.owner))|n<<(8*x.owner)
		}
		t.hist = mix(mix(mix(t.from, uint64(t.dec)), uint64(t.heard)), t.most)
		if t.w.cfg.faults > 1 {
			t.hist = mix(t.hist, t.each)
		}
	default:
		t.saw(v)
	}
}

// seq returns the sequence number of the caller's current operation.
func (t *stThread) seq() uint64 { return t.w.ranks[t.rank].head() }

type stKilled struct{}

// decides records whether the thread is accessing the control word. At the first such access, it saves the thread's hash in mark.
func (t *stThread) decides() {
	if t.access == stDec && !t.deciding {
		t.mark = t.hist
	}
	t.deciding = t.access == stDec && !t.loop
}

// pause is a scheduling point: it lets other threads run.
func (t *stThread) pause(op string, n int) {
	t.op = op
	t.decides()
	// sleeping and waking others do not affect the result, so they stay out of the hash
	if sleeps := t.access == stGen || t.access == stSleep; !sleeps || t.w.cfg.exact {
		t.hist = mix(t.hist, uint64(n)+0x51)
	}
	if x := t.w.ranks[t.rank]; !t.loop && x.first < len(x.out) { // the output shows what the caller has read with plain loads
		if v := le.Uint64(x.out[x.first]); v != 0 {
			t.hist = mix(t.hist, v)
		}
	}
	t.yield(struct{}{})
	if t.killed {
		panic(stKilled{})
	}
	if v := t.w.process(t); !t.loop && v != t.version {
		t.version = v
		t.hist = mix(t.hist, v)
	}
}

// start gives the thread a job. The same coroutine runs all of the thread's jobs.
func (t *stThread) start(f func(t *stThread)) {
	t.busy, t.killed, t.job = true, false, f
	if t.next == nil {
		t.next, t.stop = iter.Pull(func(yield func(struct{}) bool) {
			t.yield = yield
			for t.run() && yield(struct{}{}) {
			}
		})
	}
}

// run runs the thread's job, and reports whether the coroutine may take another.
func (t *stThread) run() (more bool) {
	defer func() {
		t.stLocal = stLocal{over: t.over} // an idle thread has no history
		switch r := recover(); r {
		case nil, any(stKilled{}):
			more = true
		default:
			t.w.fail("%v: panic: %v", t, r)
		}
	}()
	t.job(t)
	return true
}

// step runs the thread to its next scheduling point.
func (t *stThread) step() {
	t.w.mem.cur = t
	t.next()
	t.w.mem.cur = nil
}

// kill ends the thread's job at its current scheduling point.
func (t *stThread) kill() {
	if t.busy && t.op != "" {
		t.killed = true
		t.next()
	}
	t.stLocal = stLocal{}
}

// mix folds a value into a hash. With 64 bits and a hundred million states, the chance of any collision is 3 in 10,000.
func mix(h, x uint64) uint64 {
	const k = 0xd6e8feb86659fd93
	h = bits.RotateLeft64(h, 23) ^ x*0x9e3779b97f4a7c15
	h = (h ^ h>>32) * k
	h = (h ^ h>>32) * k
	return h ^ h>>32
}
