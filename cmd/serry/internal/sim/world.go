package sim

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	devsim "github.com/serry-project/serry/device/sim"
	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg"
)

const (
	heartbeatLimit = 300 * time.Millisecond
	opTimeout      = 600 * time.Millisecond
	detect         = time.Second // a generous limit for detection and agreement, from which P5's bound follows
	endOfTime      = 120 * time.Second
	mostTurns      = 3_000_000
)

// machine is a simulated host.
type machine struct {
	id    int
	words []byte
	delay time.Duration // its latency to other hosts
	lag   time.Duration // added to the messages within the host
}

// World is one simulated run: its hosts, processes, program and faults, and what the processes have reported so far.
type World struct {
	experts *ep.Config // nil: its program has no steps of package ep

	kernel
	Seed     uint64
	size     int // the number of initial ranks
	capacity int
	onlyTCP  bool
	grain    uint32 // a thread yields at one of every grain+1 accesses to memory, on average

	hosts   []*machine
	procs   []*proc
	byNonce map[mesh.Nonce]*proc
	first   fault.View
	witness *register // nil: there is none
	outages *outages  // nil: its ranks do not wait for a quorum
	limits  limits
	pace    pace
	fate    *rand.Rand // see drawFate
	frames  frameCounts
	story   uint64 // a hash of which process each fault has hit, and at which step

	sleepers   []*thread
	accesses   uint64
	changes    int
	dataFrames int            // how many the groups have sent
	cut        map[[2]int]int // for each pair (from, to) of hosts, the number of faults that cut it
	slow       map[[2]int]time.Duration
	corrupt    int
	pipeBytes  int
	oneSided   oneSided

	frameBytes int
	large      int           // elements of the largest operations
	largeShare float64       // the share of such operations
	away       time.Duration // how long a thread may be descheduled
	stalls     stallBudget
	retain     int

	steps []step
	kinds []pg.Options // the options of each group
	ids   []uint64
	slots map[uint64][]int // the slots of each group, by id

	faults      []*plannedFault
	mistakes    []mistake
	slips       slips
	running     int // the number of faults that have not ended
	accessCrash struct {
		on   bool
		p    *proc // the process that will die, or nil for any
		left int
	}
	messageCrash struct {
		kind Kind
		msg  string
		left int
	}
	front    int
	formed   int
	did      []bool // for each step, whether a process has returned from it
	tail     uint64 // the last call of the program's tail from which a process has returned
	used     []bool // for each group, whether an operation of it has returned
	injected []history.Fault
	last     fault.Set // the members of the newest view that any process has installed
	epoch    uint64
	since    []time.Duration // for each epoch, when its view was first installed
	whys     []string        // for each epoch, the reason for its view, which must be the same on all processes
	joined   [][]entry       // for each slot, its incarnations in the order in which they joined
	Coverage Coverage
	Bad      []history.Violation
	Stuck    string
	pool     *pool
	trace    *strings.Builder
}

func (w *World) violate(property, f string, a ...any) {
	if len(w.Bad) < 10 {
		w.Bad = append(w.Bad, history.Violation{Property: property, Text: fmt.Sprintf(f, a...)})
	}
}

const (
	slotBytes  = 8 << 10
	arenaBytes = 1 << 20
	heapBytes  = 128 << 10       // shared memory for a few large inputs and copies; further ones use private memory
	wordsBytes = 16<<10 + 16*512 // enough for 16 groups on a host at once
	boardBytes = 16 << 10
	frameBytes = 32 << 10
)

// scale multiplies the sizes above that must hold a part for each rank. It is 1 up to 64 ranks.
func (w *World) scale() int { return (w.size + 63) / 64 }

func newWorld(seed uint64, o *Options, pl *pool) *World {
	w := &World{Seed: seed, cut: map[[2]int]int{}, slow: map[[2]int]time.Duration{}, slots: map[uint64][]int{}, byNonce: map[mesh.Nonce]*proc{},
		pool: pl, oneSided: drawOneSided(seed)}
	w.q, pl.queue = pl.queue, nil
	w.rnd, w.limit = rand.New(rand.NewPCG(seed, 0x5e44)), endOfTime
	w.pace, w.frames = o.pace, frameCounts{}
	w.fate = w.drawFate()
	switch x := w.rnd.Float64(); {
	case o.Ranks > 0:
		w.size = o.Ranks
	case x < 0.86:
		w.size = 2 + w.rnd.IntN(4)
	case x < 0.985:
		w.size = 5 + w.rnd.IntN(4)
	case x < 0.9995:
		w.size = 9 + w.rnd.IntN(8)
	default:
		w.size = 17 + w.rnd.IntN(48)
	}
	hosts := 1
	if o.Hosts > 0 {
		hosts = o.Hosts
	} else if w.chance(0.65) {
		hosts = 1 + w.rnd.IntN(min(w.size, 16))
	}
	w.most = mostTurns * (1 + w.size/16) * w.scale() // the turns of an all-to-all grow with the square of the ranks
	w.capacity = w.size
	if w.chance(0.3) {
		w.capacity += 1 + w.rnd.IntN(2)
	}
	w.onlyTCP = w.chance(0.15)
	w.grain = uint32(1)<<(1+w.rnd.IntN(6)) - 1
	w.frameBytes, w.large, w.pipeBytes, w.retain = frameBytes, 200, 256<<10, 64<<10
	w.largeShare, w.away = 0.05, 3*time.Millisecond
	if w.size > 12 {
		w.frameBytes = 256 << 10
	}
	if w.chance(0.1) {
		// Larger than a staging buffer, so they go in chunks.
		w.frameBytes, w.large, w.largeShare, w.away = 256<<10, 1100+w.rnd.IntN(1500), 0.2, 20*time.Millisecond
	}
	if w.pace == slowNetwork {
		w.away /= slowFactor
	}
	w.most *= int(w.pace.factor())
	if w.scale() > 1 {
		w.frameBytes = 40 << 10 // two of the largest inline frames: 256 ranks have 65,000 of these buffers
	}
	if w.chance(0.2) {
		w.retain = -1 // retain no results, so that every operation needs the completion hop
	}
	for i := range hosts {
		h := &machine{id: i, delay: w.between(20*time.Microsecond, 400*time.Microsecond)}
		h.words = pl.take(wordsBytes, false)
		w.hosts = append(w.hosts, h)
	}
	w.witnessed()
	w.drawOutages()
	w.joined = make([][]entry, w.capacity)
	w.plan()
	w.addExperts()
	if len(o.Kinds) == 0 {
		w.drawSlips()
	}
	for i := range w.steps {
		w.steps[i].drawType(seed<<16+uint64(i), w.kinds[0].AnyOrder)
	}
	w.ids, w.used, w.did = make([]uint64, len(w.kinds)), make([]bool, len(w.kinds)), make([]bool, len(w.steps))
	w.ids[0] = 1
	for s := range w.capacity {
		w.slots[1] = append(w.slots[1], s)
	}
	return w
}

// Reserve implements pg.Ground.
func (p *proc) Reserve(n int) error {
	if n > len(p.arena) {
		return fmt.Errorf("sim: arena of %d bytes, %d are asked for", len(p.arena), n)
	}
	for i := range p.w.pool.used {
		if u := &p.w.pool.used[i]; len(u.b) == len(p.arena) && &u.b[0] == &p.arena[0] {
			u.n = max(u.n, n)
		}
	}
	return nil
}

func (w *World) newProc(h *machine, slot int, rejoin bool) *proc {
	p := &proc{w: w, pid: len(w.procs), host: h, slot: slot, peers: map[int]*peer{}, rate: 1, since: w.now, born: w.now, base: w.now + w.between(0, time.Hour), ran: -time.Hour}
	if w.chance(0.2) {
		p.rate = 0.8 + 0.4*w.rnd.Float64()
		w.count(Skew)
	}
	p.rate *= float64(w.pace.factor())
	le.PutUint64(p.nonce[:], uint64(p.pid)+1)
	p.regions = devsim.NewRegistry(uint64(p.pid) + 1)
	arena := arenaBytes * w.scale()
	if w.experts != nil || w.hasLanes() {
		arena *= 3
	}
	p.arena = w.pool.take(arena+heapBytes, true)
	board := boardBytes
	if w.size > 12 {
		board = 64 << 10
	}
	p.board = w.pool.take(board, false)
	p.words = h.words
	if w.onlyTCP {
		p.words = w.pool.take(wordsBytes, false)
	}
	if n := len(w.pool.events); n > 0 {
		p.events, w.pool.events = w.pool.events[n-1], w.pool.events[:n-1]
	}
	w.procs = append(w.procs, p)
	w.byNonce[p.nonce] = p
	opts := w.kinds[0]
	var err error
	p.seat, err = pg.Simulate(pg.Config{
		Rank: slot, Size: w.size, Capacity: w.capacity, Rejoin: rejoin, Options: opts, Retain: w.retain, HeartbeatLimit: heartbeatLimit * w.pace.factor(),
		QuorumTimeout: w.limits.quorum * w.pace.factor(), ArenaBytes: int64(arena), Log: w.logger(p),
	}, p, p.words, [16]byte{1})
	if err != nil {
		panic(err)
	}
	if w.witness != nil {
		p.seat.Witness(p.vote)
	}
	p.loop = w.spawn(p, p.turn)
	p.caller = w.spawn(p, func() { p.live(!rejoin) })
	w.wake(p.loop, 0)
	w.wake(p.caller, w.between(0, 100*time.Microsecond))
	if w.chance(0.5) {
		p.second = w.spawn(p, p.serve)
		w.wake(p.second, 0)
	}
	return p
}

func (p *proc) memberOf() fault.Member {
	m := fault.Member{Nonce: p.nonce, Host: p.Host(), Addr: []byte{byte(p.pid)}}
	m.Slot = p.slot
	return m
}

// found places the initial ranks on hosts, and links them.
func (w *World) found() {
	w.first = fault.View{Epoch: 1, Size: w.size, Capacity: w.capacity}
	for s := range w.size {
		h := w.hosts[s%len(w.hosts)]
		if w.chance(0.3) {
			h = w.hosts[w.rnd.IntN(len(w.hosts))]
		}
		p := w.newProc(h, s, false)
		m := p.memberOf()
		m.Inc = 1
		w.first.Members = append(w.first.Members, m)
	}
	for i, p := range w.procs {
		for _, q := range w.procs[:i] {
			w.meet(p, q)
		}
	}
}

func (w *World) capacityOf(group int) int {
	if group == 0 {
		return w.capacity
	}
	return 0
}

// baseOf returns the initial size of group i of the program.
func (w *World) baseOf(i int, g *pg.Group) int {
	if i == 0 {
		return w.size
	}
	return len(g.Slots())
}

func (w *World) base(id uint64) int {
	if id == 1 {
		return w.size
	}
	return len(w.slots[id])
}

// Processes report their progress to the world through the following methods.

func (w *World) founded(p *proc, epoch uint64) {
	w.joined[p.slot] = append(w.joined[p.slot], entry{epoch, p.inc})
	if epoch == 1 {
		w.formed++
		if w.formed == w.size {
			w.last, w.epoch = fault.Set{}, 1
			for s := range w.size {
				w.last.Add(s)
			}
		}
	}
}

func (w *World) viewed(p *proc, e *pg.Event) {
	for uint64(len(w.whys)) <= e.Epoch {
		w.whys = append(w.whys, "")
	}
	if why := &w.whys[e.Epoch]; *why == "" {
		*why = e.Why
	} else if *why != e.Why { // two ballots have decided different values
		w.violate("P3", "%v has epoch %d because %q, others because %q", p, e.Epoch, e.Why, *why)
	}
	if e.Epoch > w.epoch {
		w.checkVote(e)
		w.epoch, w.last = e.Epoch, e.Active
		for uint64(len(w.since)) <= e.Epoch {
			w.since = append(w.since, w.now)
		}
		w.Coverage.Views++
		w.endMistakes(e)
		w.recordMinorities()
	}
}

// incAt returns the incarnation that held a slot in an epoch.
func (w *World) incAt(slot int, epoch uint64) (inc uint32) {
	best := uint64(0)
	for _, x := range w.joined[slot] {
		if x.epoch <= epoch && x.epoch > best {
			best, inc = x.epoch, x.inc
		}
	}
	return inc
}

// entry records the epoch in which an incarnation joined.
type entry struct {
	epoch uint64
	inc   uint32
}

func (w *World) groupIs(i int, g *pg.Group) {
	if w.ids[i] == 0 {
		w.ids[i] = g.ID()
		w.slots[g.ID()] = append([]int(nil), g.Slots()...)
	} else if w.ids[i] != g.ID() {
		w.violate("P9", "group %d of the program has ids %x and %x", i, w.ids[i], g.ID())
	}
}

// place is called when a process reaches a step. The first process to do so triggers the step's faults.
func (w *World) place(p *proc) {
	if p.prog.at > w.front {
		w.front = p.prog.at
		w.injectAt(w.front)
	}
}

// The minimum that must happen in every world after it has formed.
const (
	leastOperations = 20
	leastGroups     = 2
	LeastFaults     = 3 // the smallest value of Options.Faults
)

// Least describes that minimum for the command's output.
func Least() string {
	return fmt.Sprintf("at least %d operations in %d groups, and %d faults", leastOperations, leastGroups, LeastFaults)
}

// progress counts a process's return from an operation.
func (w *World) progress(st *step, call uint64) {
	c := &w.Coverage
	c.Returns++
	if at := int(call>>20) - 1; at < len(w.did) && !w.did[at] {
		w.did[at] = true
		c.Operations++
	} else if at == len(w.did) && call > w.tail {
		w.tail = call
		c.Operations++
	}
	if !w.used[st.group] {
		w.used[st.group] = true
		c.Groups++
		w.injectAt(w.front) // faults may have waited for a second group
	}
}

// enough reports whether the world has had its minimum of faults and operations. If the planned faults are over and were too few, it
// injects another.
func (w *World) enough() bool {
	c := &w.Coverage
	if w.pace != drawn { // both worlds of a pair get only the planned faults
		return c.Operations >= leastOperations
	}
	if ps := w.members(); c.Faults < LeastFaults && w.running == 0 && len(ps) > 0 && !slices.ContainsFunc(w.faults, func(f *plannedFault) bool { return !f.done }) {
		if len(ps) == 1 {
			w.pause(ps[0], w.between(time.Millisecond, 80*time.Millisecond), PauseShort, false)
			return false
		}
		f := &plannedFault{kind: []Kind{Crash, PauseShort, PauseLong, Reset, Jump}[w.rnd.IntN(5)], step: w.front, done: true}
		if f.kind == PauseLong && w.outages != nil {
			f.kind = Outage
		}
		w.faults = append(w.faults, f)
		w.later(0, func() { w.inject(f) })
	}
	return c.Faults >= LeastFaults && c.Operations >= leastOperations
}

// short reports whether the world had less than the minimum.
func (c *Coverage) short() bool {
	return c.Faults < LeastFaults || c.Operations < leastOperations || c.Groups < leastGroups
}

// exit ends a process that has left or was evicted, or that has no quorum. A replacement may follow.
func (w *World) exit(p *proc, o history.Outcome) {
	if o == history.NoQuorum { // the others may evict it, if they have a quorum
		w.recordFault(p, history.Minority, 0, true)
	}
	if o != history.Left && w.chance(0.8) && !w.memberless(p) && !w.taken(p) {
		w.restart(p, w.between(time.Millisecond, 50*time.Millisecond))
	}
	w.crash(p, o)
}

// anyMember returns a random live member that a joining process can ask, or nil.
func (w *World) anyMember(p *proc) *proc {
	var qs []*proc
	for _, q := range w.procs {
		if q != p && !q.dead && q.member && w.last.Has(q.slot) {
			qs = append(qs, q)
		}
	}
	if len(qs) == 0 {
		return nil
	}
	return qs[w.rnd.IntN(len(qs))]
}

// memberless reports whether p is the last live member.
func (w *World) memberless(p *proc) bool {
	for _, q := range w.procs {
		if q != p && !q.dead && q.member {
			return false
		}
	}
	return true
}

// taken reports whether another live process holds p's slot, or asks for it.
func (w *World) taken(p *proc) bool {
	for _, q := range w.procs {
		if q != p && !q.dead && q.slot == p.slot {
			return true
		}
	}
	return false
}

// restart starts a replacement after a while.
func (w *World) restart(p *proc, d time.Duration) {
	w.later(d, func() {
		if !w.taken(p) {
			w.count(Restart)
			w.newProc(p.host, p.slot, true)
		}
	})
}

// settled reports whether all faults are over, and all live processes are running members of the newest view.
func (w *World) settled() bool { return w.calm() && (w.slips.lastDone || !w.slips.on) }

// calm is like settled, but the last slip may still be to come.
func (w *World) calm() bool {
	if w.slipping() {
		return false
	}
	if w.running > 0 || w.front < len(w.steps)-1 || !w.mistakesOver() {
		return false
	}
	w.accessCrash.on, w.messageCrash.msg = false, "" // cancel the planned crashes that were never triggered
	for _, f := range w.faults {
		if !f.done {
			return false
		}
	}
	for _, p := range w.procs {
		// An evicted process may not know it yet.
		if !p.dead && (p.stopped || !p.member || p.inside != nil && p.seat.Locked() || p.seat.World.Epoch() != w.epoch) {
			return false
		}
	}
	return true
}

// done reports whether the run is over.
func (w *World) done() bool {
	if w.formed < w.size {
		return false
	}
	members := false
	for _, p := range w.procs {
		if !p.dead && p.member {
			members = true
			if !p.over {
				return false
			}
		}
	}
	return !members || w.settled() || w.running == 0 // a process that started too late is never admitted
}

func (w *World) latency(p, q *proc) time.Duration {
	if p.host == q.host {
		return p.host.lag + w.between(3*time.Microsecond, 30*time.Microsecond)
	}
	d := p.host.delay + w.between(0, q.host.delay)
	if w.rnd.Uint32()&31 == 0 {
		d += w.between(0, 5*time.Millisecond)
	}
	if w.pace == slowHosts {
		d /= slowFactor
	}
	return d + w.slow[[2]int{p.host.id, q.host.id}]
}

func (w *World) isCut(p, q *machine) bool { return p != q && w.cut[[2]int{p.id, q.id}] > 0 }
