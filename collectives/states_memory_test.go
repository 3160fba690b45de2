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

// stKind is what a word is for.
type stKind uint8

const (
	stOther stKind = iota // directory, index, use: touched only while the world is made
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
	cur   *stThread // who runs; nil: the world is being made
}

type stPlace struct{ region, off int }

type stWord struct {
	m     *stMemory
	p     *atomic.Uint64
	kind  stKind
	owner int // -1: the host's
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

// Copy is done in two halves.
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

// before stops at an access, unless it commutes with all that others do.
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

// joins says that in a reduced exploration an access is one step with what the thread did before it.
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
		t.hist = t.from // it begins again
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

// generation is what sleepers wait for to change.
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

// before stops at an access to a word to sleep on, where that is not one step with what the thread did before.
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

// Load gives what a thread keeps outside of its hash: all that matters is whether it is still the same later, and that is in
// the state.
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

// stThread is a rank's caller or its loop.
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
	hasGen  bool   // it may sleep if the generation is still gen
	gen     uint32 //
	hasSaid bool   // it wakes others, and has read said about them
	said    uint32 //
	begun   uint64 // version of its process when it began to look
	begins  bool   // to look, in a reduced exploration: its first access is one step with saying that it sleeps
	stTally
}

// stLocal is where a thread stands. The code between two accesses depends on hist and on what it finds in memory, on nothing
// else: hist is a hash of all that was explicit when its last call began, and of all that it has seen since.
type stLocal struct {
	hist     uint64
	version  uint64 // of its process, when it ran last
	mark     uint64 // hist when it began to look at the decision
	busy     bool   // it has something to do
	over     bool   // a caller that has returned from all its operations
	deciding bool

	op     string // what it is about to do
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

// decided is a caller that has found or made the decision that it needs: what it saw on the way to it is of no use any more.
func (t *stThread) decided(d controlWord) {
	if t.w.cfg.exact {
		t.saw(uint64(d))
	} else {
		t.hist = mix(t.mark, uint64(d&^(1<<30-1<<16)))
	}
	t.pause("after", 0)
}

// needed says that d is the decision that the caller needs, or a later one.
func (t *stThread) needed(d controlWord) bool {
	c := t.w.ranks[t.rank].comm
	return c.isCurrent(d, c.Current()) && d.closed() == 0 && d.seq() >= t.seq()
}

// stTally is what a loop has found out since it began: what the decision says, and how far the ranks have come.
type stTally struct {
	from       uint64 // hist when it began
	closes     bool   // the word; else it installs a view
	dec        controlWord
	completing uint64
	heard      uint8
	most       uint64
	each       uint64 // has come so far, a byte for each rank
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

// seq is the operation that the caller is in.
func (t *stThread) seq() uint64 { return t.w.ranks[t.rank].head() }

type stKilled struct{}

// decides notes whether the thread is at the decision, and what it knew before.
func (t *stThread) decides() {
	if t.access == stDec && !t.deciding {
		t.mark = t.hist
	}
	t.deciding = t.access == stDec && !t.loop
}

// pause lets others run.
func (t *stThread) pause(op string, n int) {
	t.op = op
	t.decides()
	if sleeps := t.access == stGen || t.access == stSleep; !sleeps || t.w.cfg.exact { // to sleep or to wake others gives no result
		t.hist = mix(t.hist, uint64(n)+0x51)
	}
	if x := t.w.ranks[t.rank]; !t.loop && x.first < len(x.out) { // what it has read plainly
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

// start gives the thread something to do. The coroutine is used again for the next thing.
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

// run does what the thread was given, and says whether there may be more.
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

// step runs the thread to its next stop.
func (t *stThread) step() {
	t.w.mem.cur = t
	t.next()
	t.w.mem.cur = nil
}

// kill ends what it does where it stands.
func (t *stThread) kill() {
	if t.busy && t.op != "" {
		t.killed = true
		t.next()
	}
	t.stLocal = stLocal{}
}

// mix folds a value into a hash. At 64 bits, two of a hundred million states are taken for one with a chance of 3 in 10,000.
func mix(h, x uint64) uint64 {
	const k = 0xd6e8feb86659fd93
	h = bits.RotateLeft64(h, 23) ^ x*0x9e3779b97f4a7c15
	h = (h ^ h>>32) * k
	h = (h ^ h>>32) * k
	return h ^ h>>32
}
