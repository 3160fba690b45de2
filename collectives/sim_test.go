package collectives

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	devsim "github.com/serry-project/serry/device/sim"

	"github.com/stretchr/testify/require"
)

// sim runs ranks on several hosts in one goroutine. A random generator decides which rank steps next, and when frames arrive. Views are
// decided in the simplest way that follows package fault's rules: all live members close the control word, the cut is their highest
// progress, and each installs the view at its own time.
type sim struct {
	setup
	t     testing.TB
	rnd   *rand.Rand
	shape Shape
	ranks []*simRank
	wire  [][]device.Frame // the frames in flight on each link, in order; indexed by from*n+to
	reads []func()         // the one-sided requests and responses in flight, which arrive in any order
	sent  int              // the total bytes of payloads, and of responses to reads
	epoch uint64
	todo  []*simInstall
	lost  map[int]bool
}

// setup holds the options of a sim.
type setup struct {
	place    func(rank int) (host int) // assigns ranks to hosts; nil means round robin
	aloof    bool                      // rank 1 fails to share memory with the other ranks of its host
	plan     plan.ID
	anyOrder bool
	inline   int  // Config.InlineBytes
	pushes   bool // the members have no RDMA
	framed   bool // Config.Regions is nil, so all data is pushed
}

// testCosts are chosen so that the planner switches algorithms within the range of sizes that the tests use.
var testCosts = plan.Costs{Hop: 20, Copy: 0.03, Reduce: 0.03, Latency: 2000, Message: 100, Byte: 0.3, Wire: 0.3}

type simRank struct {
	w       *sim
	rank    int
	host    int
	mem     []byte
	regions *devsim.Registry
	comm    *Comm
	dead    bool
	seq     uint64 // the last operation that the rank has issued
	queue   []*Op
}

// programBytes is the part of each arena that the Heap manages.
const programBytes = 8 << 20

type simInstall struct {
	epoch, cut uint64
	members    []int
	left       map[int]bool // the ranks that have not installed the view yet
}

// newSim returns a sim whose ranks are placed on hosts round robin.
func newSim(t testing.TB, hosts, ranks int, shape Shape) *sim {
	w := &sim{}
	w.build(t, hosts, ranks, shape, func(int) Memory { return nil })
	return w
}

// build is like newSim, but gives each rank its own Memory.
func (w *sim) build(t testing.TB, hosts, ranks int, shape Shape, memory func(rank int) Memory) {
	shape.Size = ranks
	*w = sim{setup: w.setup, t: t, shape: shape, epoch: 1, wire: make([][]device.Frame, ranks*ranks), lost: map[int]bool{}}
	if w.place == nil {
		n := hosts
		w.place = func(r int) int { return r % n }
	}
	w.aloof = w.aloof && ranks > 1
	if w.aloof {
		hosts++
	}
	words := make([][]byte, hosts)
	for i := range words {
		words[i] = make([]byte, WordsBytes)
	}
	var all []int
	for r := range ranks {
		w.ranks = append(w.ranks, &simRank{w: w, rank: r, regions: devsim.NewRegistry(uint64(r)), host: w.place(r), mem: make([]byte, dirBytes+pageBytes+shape.Bytes()+programBytes)})
		all = append(all, r)
	}
	if w.aloof {
		w.ranks[1].host = hosts - 1
	}
	for r, x := range w.ranks {
		a, err := NewArena(x.mem, func(int) error { return nil }, shape)
		require.NoError(t, err)
		a.Memory, a.Heap = memory(r), NewHeap(x.mem, len(x.mem)-programBytes, func(int, int) error { return nil })
		var regions device.Registry
		if !w.framed {
			regions = x.regions
		}
		x.comm, err = New(Config{
			Group: 5, Rank: r, Slots: all, Arena: a, Words: words[x.host], Shape: shape, Retain: 64 << 10, Plan: w.plan, AnyOrder: w.anyOrder,
			Regions: regions, InlineBytes: w.inline, PushBytes: w.inline,
		}, 1, 0, w.members(r, all))
		require.NoError(t, err)
	}
}

// members returns the members as rank r sees them, with its links to them.
func (w *sim) members(r int, who []int) (ms []Member) {
	for _, q := range who {
		m := Member{Rank: q, Slot: q, Inc: 1, Host: uint64(w.place(q)), Costs: testCosts}
		if !w.pushes {
			m.RDMA.Wire = testCosts.Wire
		}
		if x := w.ranks[q]; q == r || x.host == w.ranks[r].host {
			m.Arena = x.mem
		}
		if q != r {
			m.Send = func(f *device.Frame) error { return w.send(r, q, f) }
			m.Remote = devsim.NewRemote(w.ranks[q].regions, simPath{w, r, q})
		}
		ms = append(ms, m)
	}
	return ms
}

func (w *sim) send(from, to int, f *device.Frame) error {
	q := &w.wire[from*len(w.ranks)+to]
	if w.rnd != nil && len(*q) > 2 && w.rnd.IntN(4) == 0 {
		return device.ErrFull
	}
	w.sent += len(f.Payload)
	g := *f
	g.Inc = 1
	g.Payload = slices.Clone(f.Payload)
	*q = append(*q, g)
	return nil
}

// simPath carries the one-sided reads that one rank makes from another.
type simPath struct {
	w             *sim
	reader, owner int
}

func (p simPath) Carry(toOwner bool, n int, arrive func()) {
	if !toOwner {
		p.w.sent += n
	}
	p.w.reads = append(p.w.reads, func() {
		if !p.w.ranks[p.reader].dead && !p.w.ranks[p.owner].dead {
			arrive()
		}
	})
}

// deliverRead delivers a request or a response, if there is one.
func (w *sim) deliverRead() bool {
	if len(w.reads) == 0 {
		return false
	}
	i := 0
	if w.rnd != nil {
		i = w.rnd.IntN(len(w.reads))
	}
	arrive := w.reads[i]
	w.reads = slices.Delete(w.reads, i, i+1)
	arrive()
	return true
}

// deliver gives the next frame of one link to its receiver.
func (w *sim) deliver(from, to int) bool {
	q := &w.wire[from*len(w.ranks)+to]
	if len(*q) == 0 || w.ranks[to].dead {
		return false
	}
	f := (*q)[0]
	*q = (*q)[1:]
	if !w.ranks[to].knows(from) {
		return true // the mesh has closed that link
	}
	w.ranks[to].comm.Frame(from, &f)
	return true
}

func (x *simRank) knows(r int) bool {
	return x.comm.Current().Ranks.Has(r)
}

// start issues an operation.
func (x *simRank) start(c *Call, keep bool) *Op {
	o := &Op{Call: *c, Keep: keep}
	x.seq++
	require.NoError(x.w.t, x.comm.Start(o, x.seq, x.comm.Current()))
	x.queue = append(x.queue, o)
	return o
}

// step steps each queued operation once, and removes those that are done.
func (x *simRank) step() (done *Op, moved bool) {
	for i := 0; i < min(len(x.queue), x.w.shape.Depth); i++ {
		o := x.queue[i]
		switch st := x.comm.Step(o, i == 0); st {
		case Done, Failed:
			x.queue = x.queue[1:]
			return o, true
		case Moved:
			x.comm.Restart(o)
			return nil, true
		case Mismatch:
			x.w.t.Fatalf("rank %d: %v", x.rank, o.Err)
		case Progress:
			moved = true
		}
	}
	return nil, moved
}

// run steps all until every queue is empty.
func (w *sim) run(done func(x *simRank, o *Op)) {
	n := len(w.ranks)
	for idle := 0; idle < 100*n; {
		idle++
		if idle > 10*n {
			time.Sleep(50 * time.Microsecond) // requests for lost data are repeated on a timer
		}
		busy := false
		for i := range n {
			x := w.ranks[i]
			if w.rnd != nil {
				x = w.ranks[w.rnd.IntN(n)]
			}
			if x.dead {
				continue
			}
			o, moved := x.step()
			if o != nil {
				done(x, o)
			}
			if moved {
				idle = 0
			} else if w.rnd == nil || w.rnd.IntN(8) == 0 {
				x.comm.Tell()
			}
			for from := range n {
				if w.deliver(from, x.rank) {
					idle = 0
				}
			}
			if w.deliverRead() {
				idle = 0
			}
		}
		for _, x := range w.ranks {
			busy = busy || !x.dead && len(x.queue) > 0
		}
		if !busy {
			return
		}
		w.install(nil)
	}
	w.t.Fatalf("stuck: %s", w.state())
}

func (w *sim) state() (s string) {
	for _, x := range w.ranks {
		if !x.dead && len(x.queue) > 0 {
			o := x.queue[0]
			s += fmt.Sprintf("rank %d: op %d %v in version %d: published %d/%d sent %d arrived %d rounds %d/%d held %d decided %v, word %x, missing %v; ",
				x.rank, o.Seq, o.Kind, o.Ver.Epoch, o.published, o.chunks, o.sentTo, o.arrived, o.consumed, o.rounds, o.held, o.decided,
				x.comm.control.Load(), x.comm.Missing(o.Ver.Epoch, o.Seq, 0).Slots())
		}
	}
	return s
}

// kill ends a rank. Only a random prefix of the frames that it has sent still arrives.
func (w *sim) kill(r int) {
	w.ranks[r].dead = true
	w.lost[r] = true
	for to := range w.ranks {
		q := &w.wire[r*len(w.ranks)+to]
		if w.rnd != nil && len(*q) > 0 {
			*q = (*q)[:w.rnd.IntN(len(*q)+1)]
		}
	}
	w.change()
}

// change decides the next view. The survivors close the word before they report their progress.
func (w *sim) change() {
	w.install(func() bool { return true }) // first let all ranks install the earlier views
	in := &simInstall{epoch: w.epoch + 1, left: map[int]bool{}}
	for r, x := range w.ranks {
		if x.dead {
			continue
		}
		in.members = append(in.members, r)
		in.left[r] = true
	}
	// One member may report for its whole host, as if the others were stopped.
	for _, x := range w.ranks {
		if x.dead || w.rnd != nil && w.rnd.IntN(2) == 0 && w.mate(x) {
			continue
		}
		done := x.comm.CloseWord(in.epoch, func(r int) bool { return !w.ranks[r].dead })
		for r, seq := range done {
			if !w.ranks[r].dead {
				in.cut = max(in.cut, seq)
			}
		}
	}
	w.epoch = in.epoch
	w.todo = append(w.todo, in)
}

// mate reports whether a higher rank on x's host is alive, and so will report x's progress.
func (w *sim) mate(x *simRank) bool {
	return slices.ContainsFunc(w.ranks, func(y *simRank) bool { return y.host == x.host && y.rank > x.rank && !y.dead && w.last(y) })
}

// last reports whether y is the highest live rank of its host, which reports for all.
func (w *sim) last(y *simRank) bool {
	return !slices.ContainsFunc(w.ranks, func(z *simRank) bool { return z.host == y.host && z.rank > y.rank && !z.dead })
}

// install installs pending views on the ranks that lack them. The callback decides, for each one, whether that happens now.
func (w *sim) install(all func() bool) {
	for _, in := range w.todo {
		for r := range w.ranks {
			if !in.left[r] {
				continue
			}
			if w.ranks[r].dead {
				delete(in.left, r)
			} else if all != nil || w.rnd == nil || w.rnd.IntN(3) == 0 {
				delete(in.left, r)
				w.ranks[r].comm.Install(in.epoch, in.cut, w.members(r, in.members), "")
				w.ranks[r].comm.Reopen(in.epoch)
			}
		}
	}
	w.todo = slices.DeleteFunc(w.todo, func(in *simInstall) bool { return len(in.left) == 0 })
}
