package collectives

import (
	"encoding/binary"
	"fmt"
	"math/bits"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/dtype"
)

// stConfig configures one exploration.
type stConfig struct {
	ranks    int
	depth    int
	ops      []Kind
	ahead    bool // a caller issues as many operations as it has staging buffers, instead of one at a time
	faults   int  // the number of faults on a path; crash, stop and empty select their kinds
	crash    bool // a rank may die before any step
	stop     bool // a live rank may be evicted, as a paused one would be, and may continue at any time
	all      bool // a rank that is being evicted may also close the control word for that view change
	empty    bool // a view change may close the control word and then evict no rank
	fine     bool // also pause after each load of a seal and, unless reduced is set, between the steps of a wake
	reduced  bool // use fewer scheduling points; states_test.go explains why they suffice
	again    bool // the production code runs every step, even those that are cached
	exact    bool // a thread's hash keeps everything that it has read during its current call
	switches int  // the most preemptions on a path; -1: no limit
	limit    int  // the most states to visit; 0: no limit
}

// stepwise reports whether other threads may run between the steps of a wake.
func (c *stConfig) stepwise() bool { return c.fine && !c.reduced }

// stView is a view that the oracle has decided. A view that loses no rank does not change the group's version.
type stView struct {
	members uint8 // a bit mask of ranks
	cut     uint64
	version int // the index of the view that began the group's current version
}

// stOracle is the simplest agreement that follows package fault's rules. At least one live member reports, and the cut is the highest
// reported progress of any member of the next view. It is a plain value, so that choices can be tried on a copy.
type stOracle struct {
	dead   uint8 // a bit mask of the ranks that have crashed
	faults int8
	views  [5]stView
	n      int8 // the number of views that have been decided
	at     [3]int8

	open  bool  // a view change is in progress
	named uint8 // the ranks that it evicts
	spoke uint8
	heard uint8 // the remaining ranks whose progress has been reported
	most  uint8 // the highest progress that has been reported for them
}

func (o *stOracle) view() *stView { return &o.views[o.n-1] }

// gone reports whether a rank has been evicted.
func (o *stOracle) gone(r int) bool { return o.view().members&(1<<r) == 0 }

func (o *stOracle) alive(r int) bool { return o.dead&(1<<r) == 0 }

// survivors returns the ranks that must make progress: those that are alive and not being evicted.
func (o *stOracle) survivors() (m uint8) {
	m = o.view().members &^ o.dead
	if o.open {
		m &^= o.named
	}
	return m
}

// stResult is what an operation returned.
type stResult struct {
	epoch uint64 // 0 if the operation has not returned
	set   uint8
	sum   uint64
}

type stRank struct {
	w       *stWorld
	rank    int
	mem     []byte
	comm    *Comm
	ops     []Op
	in      [][]byte
	out     [][]byte
	first   int // the number of operations that have returned
	issued  int
	results []stResult
	redone  uint8 // a bit mask of the operations that another rank had repeated in a later version at the last call of look
}

// head returns the sequence number of the oldest operation that has not returned.
func (x *stRank) head() uint64 { return uint64(x.first + 1) }

// stWorld holds the ranks of one host, their callers and event loops, and the oracle.
type stWorld struct {
	cfg     stConfig
	shape   Shape
	mem     *stMemory
	words   []byte
	ranks   []*stRank
	threads []*stThread // first the callers, and then the event loops
	oracle  stOracle
	bad     string // the first violation that was found, or ""
	trace   func(f string, a ...any)
}

const stSlot = 64

func newStWorld(cfg stConfig) *stWorld {
	w := &stWorld{cfg: cfg, shape: Shape{Size: cfg.ranks, SlotBytes: stSlot, Depth: cfg.depth, Lanes: 1}}
	w.mem = &stMemory{w: w, words: map[stPlace]any{}}
	w.words = make([]byte, wordIndex+wordEntry)
	for r := range cfg.ranks {
		x := &stRank{w: w, rank: r, mem: make([]byte, dirBytes+w.shape.Bytes()), results: make([]stResult, len(cfg.ops))}
		for range cfg.ops {
			x.in, x.out = append(x.in, make([]byte, 8)), append(x.out, make([]byte, 8))
		}
		x.ops = make([]Op, len(cfg.ops))
		w.ranks = append(w.ranks, x)
	}
	for i := range 2 * cfg.ranks {
		w.threads = append(w.threads, &stThread{w: w, rank: i % cfg.ranks, loop: i >= cfg.ranks})
	}
	return w
}

// region returns the rank whose arena b is, or -1 for the host's control table.
func (w *stWorld) region(b []byte) int {
	for r, x := range w.ranks {
		if &b[0] == &x.mem[0] {
			return r
		}
	}
	return -1
}

// value returns a rank's input to an operation. Each subset of the ranks has a different sum, in both 32-bit halves, so a wrong set or a
// torn copy is detected.
func value(r int, seq uint64) uint64 { return (seq + 2) * (1<<32 + 1) << (8 * r) }

// reset returns the world to its initial state. It clears only the parts of the memory that are used.
func (w *stWorld) reset() {
	for _, t := range w.threads {
		t.kill()
		*t = stThread{w: w, rank: t.rank, loop: t.loop, next: t.next, stop: t.stop, yield: t.yield}
	}
	w.oracle = stOracle{faults: int8(w.cfg.faults), n: 1}
	w.oracle.views[0].members = 1<<w.cfg.ranks - 1
	clear(w.words[:8])
	clear(w.words[wordIndex:])
	var ms []Member
	for r, x := range w.ranks {
		clear(x.mem[:entryBytes])
		clear(x.mem[firstArea : firstArea+areaHeader])
		for i := range w.cfg.depth {
			b := firstArea + areaHeader + i*w.shape.stagingStride()
			clear(x.mem[b : b+countsOffset])
			clear(x.mem[b+w.shape.dataOffset():][:stSlot])
		}
		ms = append(ms, Member{Rank: r, Slot: r, Inc: 1, Arena: x.mem})
	}
	for r, x := range w.ranks {
		a, err := NewArena(x.mem, func(int) error { return nil }, w.shape)
		if err == nil {
			a.Memory = w.mem
			x.comm, err = New(Config{Group: 5, Rank: r, Slots: []int{0, 1, 2}[:w.cfg.ranks], Arena: a, Words: w.words, Shape: w.shape}, 1, 0, ms)
		}
		if err != nil {
			panic(err)
		}
		x.first, x.issued, x.redone = 0, 0, 0
		clear(x.results)
		for i := range x.ops {
			binary.LittleEndian.PutUint64(x.in[i], value(r, uint64(i+1)))
			clear(x.out[i])
			x.ops[i] = Op{Call: Call{Kind: w.cfg.ops[i]}}
			if k := w.cfg.ops[i]; k == AllReduce || k == Reduce {
				x.ops[i].Call = Call{Kind: k, DType: dtype.I64, Reduce: dtype.Sum, In: x.in[i], Out: x.out[i]}
			}
		}
	}
	for r, x := range w.ranks {
		for _, p := range x.comm.Current().locals {
			if a, err := x.comm.bind(p); a == nil || err != nil {
				panic("an area is missing")
			}
		}
		w.threads[r].start(x.call)
	}
}

// end stops the threads' coroutines.
func (w *stWorld) end() {
	for _, t := range w.threads {
		t.kill()
		if t.stop != nil {
			t.stop()
		}
	}
}

func (w *stWorld) members(mask uint8) (ms []Member) {
	for m := mask; m != 0; m &= m - 1 {
		r := bits.TrailingZeros8(m)
		ms = append(ms, Member{Rank: r, Slot: r, Inc: 1, Arena: w.ranks[r].mem})
	}
	return ms
}

func (w *stWorld) fail(f string, a ...any) {
	if w.bad == "" {
		w.bad = fmt.Sprintf(f, a...)
	}
}

// process returns the epoch of a thread's process. Apart from shared words, that is the only state that the event loop changes and a caller
// reads.
func (w *stWorld) process(t *stThread) uint64 { return w.ranks[t.rank].comm.Current().Epoch }

// call is the job of a caller. It steps the rank's operations as package pg does, and sleeps when none can advance.
func (x *stRank) call(t *stThread) {
	for x.first < len(x.ops) {
		if x.w.cfg.reduced {
			x.forget(t, 1)
		} else {
			x.boundary(t, 1)
			if x.step(t) {
				continue
			}
		}
		x.comm.Sleep(time.Second, func() bool {
			x.boundary(t, 2)
			t.begins = x.w.cfg.reduced
			return x.step(t)
		})
		t.hasGen, t.begins = false, false
	}
	t.over = true
}

// boundary is called before each round of steps, and resets the thread's hash.
func (x *stRank) boundary(t *stThread, tag uint64) {
	x.forget(t, tag)
	if x.issued > x.first && x.ops[x.first].decided { // a decided operation starts with plain reads, so it needs a scheduling point here
		t.access, t.slot, t.of = stOther, 0, -1
		t.pause("after", 0)
	}
	x.look()
}

// forget resets the thread's hash to the explicit state of its operations, which is all that its next step depends on.
func (x *stRank) forget(t *stThread, tag uint64) {
	t.hist = mix(tag, uint64(x.first)<<8|uint64(x.issued))
	t.hist = mix(t.hist, x.w.process(t))
	x.redone = 0
	for i := x.first; i < x.issued; i++ {
		o := &x.ops[i]
		f := uint64(b2i(o.decided)) | uint64(b2i(o.pulled))<<1 | uint64(b2i(o.Err != nil))<<2
		t.hist = mix(t.hist, o.Ver.Epoch<<32|uint64(o.published)<<24|uint64(o.arrived)<<16|uint64(o.sentTo)<<8|f)
		clear(x.out[i]) // the output may hold data of a failed attempt, which the next attempt overwrites
	}
	t.deciding, t.mark, t.version = false, 0, x.w.process(t)
}

// look records which of the rank's operations another rank has repeated in a later version. It is called when the rank begins a call, and
// when it loads a peer's seal. After that, the rank must not accept the peer's data for such an operation.
func (x *stRank) look() {
	for i := x.first; i < x.issued; i++ {
		for q, y := range x.w.ranks {
			if x.w.oracle.alive(q) && y.results[i].epoch > x.ops[i].Ver.Epoch {
				x.redone |= 1 << i
			}
		}
	}
}

// step steps the operations once, and reports whether any advanced.
func (x *stRank) step(t *stThread) (moved bool) {
	room := 1
	if x.w.cfg.ahead {
		room = x.w.cfg.depth
	}
	for x.issued < len(x.ops) && x.issued < x.first+room {
		if err := x.comm.Start(&x.ops[x.issued], uint64(x.issued+1), x.comm.Current()); err != nil {
			panic(err)
		}
		x.issued++
		moved = true
	}
	for i := x.first; i < x.issued; i++ {
		o := &x.ops[i]
		switch st := x.comm.Step(o, i == x.first); st {
		case Done:
			x.returned(o)
			x.first++
			return true
		case Moved:
			x.comm.Restart(o)
			return true
		case Mismatch, Failed:
			x.w.fail("%v: operation %d: status %d: %v", t, o.Seq, st, o.Err)
			return false
		case Progress:
			moved = true
		}
	}
	return moved
}

// returned records the result of an operation, and checks it.
func (x *stRank) returned(o *Op) {
	w, i := x.w, int(o.Seq-1)
	r := stResult{epoch: o.Ver.Epoch, sum: binary.LittleEndian.Uint64(x.out[i])}
	for q := range w.ranks {
		if o.Ver.Active.Has(q) {
			r.set |= 1 << q
		}
	}
	x.results[i] = r
	if o.Kind == Reduce {
		x.results[i].sum = 0 // only the root has a result, so the sums are not compared between ranks
	}
	if w.trace != nil {
		w.trace("rank %d returns from operation %d: version %d, set %b, sum %x", x.rank, o.Seq, r.epoch, r.set, r.sum)
	}
	want := uint64(0)
	for q := range w.ranks {
		if r.set&(1<<q) != 0 {
			want += value(q, o.Seq)
		}
	}
	if o.Kind == Barrier || o.Kind == Reduce && x.rank != o.Root {
		want = 0
	}
	if r.sum != want {
		w.fail("P2: rank %d returns from operation %d with %x, the contributions of set %b make %x", x.rank, o.Seq, r.sum, r.set, want)
	}
	if n := int(r.epoch) - 1; n < 0 || n >= int(w.oracle.n) || w.oracle.views[n].members != r.set {
		w.fail("P3: rank %d returns from operation %d of version %d with set %b, which that version has not", x.rank, o.Seq, r.epoch, r.set)
	}
	if x.redone&(1<<i) != 0 {
		w.fail("P4: rank %d returns from operation %d in version %d, and others had done it again before it last looked at their seals", x.rank, o.Seq, r.epoch)
	}
}

// close is the job of an event loop that promises a ballot. It closes the control word, and reports the progress that it finds.
func (w *stWorld) close(t *stThread) {
	epoch := uint64(w.oracle.n) + 1
	done := w.ranks[t.rank].comm.CloseWord(epoch, w.oracle.alive)
	o := &w.oracle
	if int(o.n)+1 != int(epoch) || !o.open {
		return // the view change has been decided meanwhile, so the report is too late
	}
	o.spoke |= 1 << t.rank
	for r := range w.ranks {
		if seq, ok := done[r]; ok && o.named&(1<<r) == 0 {
			o.heard |= 1 << r
			if o.named != 0 {
				o.most = max(o.most, uint8(seq))
			}
		}
	}
}

// install is the job of an event loop that learns of a commit. It installs the next view.
func (w *stWorld) install(t *stThread) {
	o, c := &w.oracle, w.ranks[t.rank].comm
	n := int(o.at[t.rank])
	o.at[t.rank]++
	v := o.views[n+1]
	if v.version == n+1 {
		c.Install(uint64(n+2), v.cut, w.members(v.members), "")
	} else {
		c.Reopen(uint64(n + 2))
	}
}

// bytes returns a hash of the contents of one of a rank's staging buffers.
func (w *stWorld) bytes(r, slot int) uint64 {
	s := w.ranks[r].mem[firstArea+areaHeader+slot*w.shape.stagingStride():]
	h := le.Uint64(s[w.shape.dataOffset():])
	for k := range callBytes / 8 {
		h = mix(h, le.Uint64(s[callOffset+8*k:]))
	}
	return h
}

// state describes the position of every thread, for a failure report.
func (w *stWorld) state() string {
	var b strings.Builder
	for _, t := range w.threads {
		if t.busy {
			fmt.Fprintf(&b, "\n  %v: asleep %v, before %s of %v", t, t.asleep, t.op, t.access)
		}
	}
	fmt.Fprintf(&b, "\n  oracle: %+v\n  decision word %x", w.oracle, binary.LittleEndian.Uint64(w.words[wordIndex:]))
	return b.String()
}
