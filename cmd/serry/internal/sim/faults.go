package sim

import (
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/wire"
)

// Kind is a kind of fault, or of another event whose coverage is counted.
type Kind uint8

// The kinds.
const (
	Crash       Kind = iota // a process dies at any time
	CrashAccess             // a process dies at an access to shared memory
	CrashTwo                // two processes die at nearly the same time
	CrashThree
	CrashHost // all processes of a host die
	CrashAllButOne
	CoordPrepare // the coordinator of a view change dies while it sends its prepare messages
	CoordAccept
	CoordCommit
	CoordGrowth // the coordinator dies while the world admits a rank
	VoterPromise
	VoterAccepted
	Restart // a dead process is replaced
	PauseShort
	PauseLong // a pause longer than the deadline: the process is evicted, and then continues
	Cut       // the network fails between two hosts
	CutOneWay
	CutHost // some hosts are cut off from all others
	Reset   // a connection breaks, and loses the bytes in flight
	Corrupt // a bit flips in flight
	Delay   // the latency between two hosts rises for a while
	FullPipe
	Skew // a clock that is slow or fast
	Jump // a clock that jumps forward
	Leave
	Join // one more rank joins
	Replay
	WitnessAsked // the witness is asked to break a tie
	WitnessAway  // some hosts cannot reach the witness
	OnRail       // a link moves to RDMA
	RailFails    // a Reset of such a link
	Outage       // all links between hosts fail
	SlowLink
	LossyLink
	CrashOverlap // a second crash during the recovery from the first
	RestartHosts // ranks die on several hosts, and their launchers report and restart them
	WrongCall    // a joiner makes an opening call that matches no call of the others
	WrongLayer   // an established rank dispatches in another layer than the others
	SkippedSteps // an established rank goes on to the collective after its steps
	Cancel       // an established rank exits after its context was cancelled
	Panic        // an established rank exits after a panic in its experts
	Clash        // established ranks make different calls
	kinds
)

var kindNames = [kinds]string{"crash", "crash_at_access", "crash_two", "crash_three", "crash_host", "crash_all_but_one", "coordinator_prepare",
	"coordinator_accept", "coordinator_commit", "coordinator_growth", "voter_promise", "voter_accepted", "restart", "pause_short", "pause_long",
	"cut", "cut_one_way", "cut_host", "reset", "corrupt", "delay", "full_pipe", "clock_skew", "clock_jump", "leave", "join", "duplicate_replay", "witness_asked", "witness_away",
	"link_on_rail", "rail_fails", "outage", "slow_link", "lossy_link", "crash_overlap", "restart_hosts", "wrong_call",
	"wrong_layer", "skipped_steps", "cancel", "panic", "mismatch"}

func (k Kind) String() string { return kindNames[k] }

// plannedFault is a fault that is injected some time after the first process has reached a given step of the program.
type plannedFault struct {
	kind Kind
	step int
	wait time.Duration
	done bool
}

func (s *plannedFault) String() string {
	return fmt.Sprintf("%v at step %d, after %v", s.kind, s.step, s.wait)
}

// Coverage counts the events of one world.
type Coverage struct {
	Kinds    [kinds]int
	Views    int
	Returns  int // returns from operations, over all processes
	Accesses uint64

	Operations int // steps of the program from which at least one process returned
	Groups     int // groups in which those steps ran
	Faults     int // faults after the world had formed; Restart, Replay, Skew, Join, OnRail and RailFails do not count

	LaneOperations int // dispatches and combines that the GPUs of survivors have decided
	SlowPairs      int // pairs of a fast and a slow world whose frames were compared
}

func (w *World) count(k Kind) {
	w.Coverage.Kinds[k]++
	switch k {
	case Restart, Replay, Skew, Join, OnRail, RailFails:
	default:
		w.Coverage.Faults++
	}
}

// weight is the relative frequency of a kind of fault.
type weight struct {
	k Kind
	n int
}

// weights is the distribution from which faults are drawn.
var weights = [...]weight{{Crash, 10}, {CrashAccess, 14}, {CrashTwo, 5}, {CrashThree, 4}, {CrashHost, 4}, {CrashAllButOne, 3}, {CoordPrepare, 6}, {CoordAccept, 6},
	{CoordCommit, 6}, {CoordGrowth, 5}, {VoterPromise, 5}, {VoterAccepted, 5}, {PauseShort, 6}, {PauseLong, 6}, {Cut, 5}, {CutOneWay, 5},
	{CutHost, 5}, {Reset, 8}, {Corrupt, 5}, {Delay, 6}, {FullPipe, 4}, {Jump, 4}, {Leave, 3}, {Join, 4}}

// drawFaults plans n faults, or three to five if n is 0. They are injected after the world has formed.
func (w *World) drawFaults(n int, only []Kind) {
	weights := weights[:]
	if w.outages != nil && len(only) == 0 {
		weights = roughWeights
		if w.outages.calm {
			weights = calmWeights
		}
	}
	if len(only) > 0 {
		weights = slices.DeleteFunc(slices.Clone(weights), func(x weight) bool { return !slices.Contains(only, x.k) })
	}
	all := 0
	for _, x := range weights {
		all += x.n
	}
	if n == 0 {
		n = LeastFaults + w.rnd.IntN(3)
	}
	for range n {
		n := w.rnd.IntN(all)
		for _, x := range weights {
			n -= x.n
			if n < 0 {
				w.faults = append(w.faults, &plannedFault{kind: x.k, step: 1 + w.rnd.IntN(len(w.steps)-2), wait: w.between(0, 2*time.Millisecond)})
				break
			}
		}
	}
	if len(w.hosts) == 1 {
		for _, f := range w.faults { // one host has no network faults
			switch f.kind {
			case Cut, CutOneWay, CutHost, Delay, Corrupt:
				f.kind = []Kind{Crash, CrashAccess, PauseLong, CrashTwo, Reset}[w.rnd.IntN(5)]
			}
		}
	}
}

// injectAt schedules the faults that are planned up to a step of the program. None is injected before two groups have run an operation.
func (w *World) injectAt(front int) {
	if w.Coverage.Groups < leastGroups {
		return
	}
	for _, f := range w.faults {
		if !f.done && f.step <= front {
			w.after(f.wait, func() {
				if !f.done {
					f.done = true
					w.inject(f)
				}
			})
		}
	}
}

// members returns the members that are alive and not stopped.
func (w *World) members() (ps []*proc) {
	for _, p := range w.procs {
		if !p.dead && p.member && !p.stopped {
			ps = append(ps, p)
		}
	}
	return ps
}

func (w *World) victim() *proc {
	ps := w.members()
	if len(ps) < 2 {
		return nil
	}
	return ps[w.fate.IntN(len(ps))]
}

func (w *World) recordFault(p *proc, what history.FaultKind, d time.Duration, mayEvict bool) {
	x := history.Fault{Time: int64(w.now), What: what, Proc: p.pid, MayEvict: mayEvict}
	if d > 0 {
		x.Until = int64(w.now + d)
	}
	w.injected, w.story = append(w.injected, x), wire.Hash(w.story, uint64(p.pid)<<32|uint64(w.front))
}

// kill simulates SIGKILL. A replacement may follow.
func (w *World) kill(p *proc, k Kind) {
	if p.dead {
		return
	}
	w.count(k)
	w.tracef("-- kill %v: %v", p, k)
	w.recordFault(p, history.Kill, 0, true)
	if w.fate.Float64() < 0.6 {
		w.restart(p, w.between(500*time.Microsecond, 150*time.Millisecond))
	}
	w.crash(p, 0)
}

// later runs f after d, and counts a fault as running until then. The run does not end while a fault is running.
func (w *World) later(d time.Duration, f func()) {
	w.running++
	w.after(d, func() { w.running--; f() })
}

func (w *World) inject(f *plannedFault) {
	p := w.victim()
	if p == nil {
		return
	}
	w.tracef("-- %v, %v", f, p)
	switch f.kind {
	case Crash:
		w.kill(p, f.kind)
	case CrashAccess:
		w.accessCrash.on, w.accessCrash.left = true, w.rnd.IntN(40)
		w.accessCrash.p = nil
		if w.chance(0.5) {
			w.accessCrash.p = p
		}
	case CrashTwo, CrashThree:
		n := 2 + int(f.kind-CrashTwo)
		ps := w.members()
		if len(ps) <= n {
			n = len(ps) - 1
		}
		w.rnd.Shuffle(len(ps), func(i, j int) { ps[i], ps[j] = ps[j], ps[i] })
		for i, q := range ps[:n] {
			d := time.Duration(0)
			if i > 0 && w.chance(0.7) {
				d = w.between(0, 4*time.Millisecond)
			}
			k := f.kind
			if n < 2 {
				k = Crash
			}
			w.later(d, func() { w.kill(q, k) })
		}
	case CrashHost:
		mates := 0
		for _, q := range w.members() {
			if q.host == p.host {
				mates++
			}
		}
		if mates == len(w.members()) {
			w.kill(p, Crash)
			return
		}
		for _, q := range w.procs {
			if q.host == p.host && !q.dead && q.member {
				w.kill(q, f.kind)
			}
		}
	case CrashAllButOne:
		for _, q := range w.members() {
			if q != p && (q.host == p.host || w.chance(0.8)) {
				w.later(w.between(0, 3*time.Millisecond), func() { w.kill(q, CrashAllButOne) })
			}
		}
	case CoordPrepare, CoordAccept, CoordCommit, VoterPromise, VoterAccepted, CoordGrowth:
		w.messageCrash.kind = f.kind
		w.messageCrash.msg = map[Kind]string{CoordPrepare: "fault.prepare", CoordAccept: "fault.accept", CoordCommit: "fault.commit", VoterPromise: "fault.promise",
			VoterAccepted: "fault.accepted", CoordGrowth: []string{"fault.holdRequest", "fault.holdAt"}[w.rnd.IntN(2)]}[f.kind]
		w.messageCrash.left = 1 + w.rnd.IntN(max(1, len(w.members())-1))
		if f.kind == VoterPromise || f.kind == VoterAccepted {
			w.messageCrash.left = 1 + w.rnd.IntN(3)
		}
		if f.kind == CoordGrowth {
			w.addRank()
			return
		}
		w.kill(p, Crash)
	case PauseShort:
		d := w.between(time.Millisecond, 80*time.Millisecond)
		w.pause(p, d, f.kind, false)
	case PauseLong:
		d := w.limits.op + w.between(50*time.Millisecond, 700*time.Millisecond)
		if w.chance(0.05) {
			// A rank that waits for the process to continue, instead of for the deadline, then breaks its time limit.
			d = 4 * (w.limits.detect + w.limits.op)
		}
		w.pause(p, d, f.kind, true)
	case Cut, CutOneWay:
		a, b := p.host, w.hosts[w.rnd.IntN(len(w.hosts))]
		if a == b {
			b = w.hosts[(a.id+1)%len(w.hosts)]
		}
		w.cutLinks(f.kind, func(x, y *machine) bool { return x == a && y == b || f.kind == Cut && x == b && y == a })
	case CutHost:
		some := map[int]bool{p.host.id: true}
		for _, h := range w.hosts {
			if w.chance(0.25) {
				some[h.id] = true
			}
		}
		w.cutLinks(f.kind, func(x, y *machine) bool { return some[x.id] != some[y.id] })
	case Reset:
		w.count(f.kind)
		for _, x := range p.linked {
			if x.conn != nil && !x.gone && (w.chance(0.5) || x.conn.rails[0] != nil) { // always fail a rail, because few worlds have one
				x.conn.fail()
			}
		}
	case Corrupt:
		w.count(f.kind)
		w.corrupt += 1 + w.rnd.IntN(3)
	case Delay:
		w.count(f.kind)
		b := w.hosts[w.rnd.IntN(len(w.hosts))]
		k := [2]int{p.host.id, b.id}
		d := w.between(2*time.Millisecond, 60*time.Millisecond)
		w.slow[k] += d
		w.later(w.between(5*time.Millisecond, 200*time.Millisecond), func() { w.slow[k] -= d })
	case FullPipe:
		w.count(f.kind)
		was := w.pipeBytes
		w.pipeBytes = 200 + w.rnd.IntN(2000)
		w.later(w.between(5*time.Millisecond, 100*time.Millisecond), func() {
			w.pipeBytes = was
			for _, q := range w.procs {
				for _, x := range q.linked {
					x.touch()
				}
			}
		})
	case Jump:
		w.count(f.kind)
		p.setClock(p.rate, w.between(time.Millisecond, opTimeout/5))
	case Leave:
		w.count(f.kind)
		p.prog.leaving = true
	case Join:
		w.addRank()
	case Outage:
		w.outage()
	case SlowLink, LossyLink:
		w.degrade(p.host, f.kind)
	case CrashOverlap:
		w.crashOverlapping(p)
	case RestartHosts:
		w.restartHosts()
	}
}

// addRank starts a process in a vacant slot. If there is none, it starts a replacement for a live process, which is then evicted.
func (w *World) addRank() {
	used := map[int]bool{}
	for _, p := range w.procs {
		if !p.dead {
			used[p.slot] = true
		}
	}
	h := w.hosts[w.rnd.IntN(len(w.hosts))]
	for s := range w.capacity {
		if !used[s] {
			w.count(Join)
			w.newProc(h, s, true)
			return
		}
	}
	if p := w.victim(); p != nil && !w.taken(p) {
		w.count(Join)
		w.recordFault(p, history.Slow, time.Millisecond, true)
		w.newProc(h, p.slot, true)
	}
}

func (w *World) pause(p *proc, d time.Duration, k Kind, mayEvict bool) {
	w.count(k)
	w.recordFault(p, history.Stop, d, mayEvict)
	w.stop(p)
	w.later(d, func() { w.cont(p) })
}

// cutLinks blocks the traffic from host x to host y for a while, for all pairs that which selects.
func (w *World) cutLinks(k Kind, which func(x, y *machine) bool) {
	w.count(k)
	d := w.between(10*time.Millisecond, 100*time.Millisecond)
	if w.chance(0.7) {
		d = heartbeatLimit + w.between(50*time.Millisecond, 900*time.Millisecond)
	}
	var ways [][2]int
	for _, x := range w.hosts {
		for _, y := range w.hosts {
			if x != y && which(x, y) {
				ways = append(ways, [2]int{x.id, y.id})
				w.cut[[2]int{x.id, y.id}]++
			}
		}
	}
	for _, p := range w.procs {
		if p.dead {
			continue
		}
		cut, all := false, true
		for _, q := range w.procs {
			if q == p || q.dead {
				continue
			}
			x := q.host != p.host && (which(p.host, q.host) || which(q.host, p.host))
			cut, all = cut || x, all && x
		}
		switch mayEvict := d > heartbeatLimit/2; {
		case cut && all:
			w.recordFault(p, history.Cut, d, mayEvict)
		case cut:
			w.recordFault(p, history.Slow, d, mayEvict)
		}
	}
	w.tracef("-- cut %v for %v", ways, d)
	w.witness.trouble(d)
	w.watchAll()
	w.later(d, func() {
		w.tracef("-- healed %v", ways)
		for _, x := range ways {
			w.cut[x]--
		}
		w.watchAll()
		w.releaseHeld()
	})
}

// releaseHeld delivers the bytes that were held at network cuts which have healed.
func (w *World) releaseHeld() {
	w.resumeReads()
	for _, p := range w.procs {
		for _, x := range p.linked {
			c := x.conn
			if c == nil || c.over {
				continue
			}
			d := &c.dirs[x.side]
			if (d.held || len(d.fly) > 0) && !w.isCut(p.host, x.to.host) {
				d.held = false
				w.after(w.between(time.Millisecond, 20*time.Millisecond), d.arrive)
			}
		}
	}
}

// crashesAtAccess counts down to a planned CrashAccess, and reports whether the process dies at this access to memory.
func (w *World) crashesAtAccess(p *proc) bool {
	f := &w.accessCrash
	if !f.on || f.p != nil && f.p != p || !p.member {
		return false
	}
	f.left--
	if f.left > 0 {
		return false
	}
	f.on = false
	if len(w.members()) < 2 || p.stopped {
		return false
	}
	w.count(CrashAccess)
	w.tracef("-- %v dies at an access to memory", p)
	w.recordFault(p, history.Kill, 0, true)
	if w.fate.Float64() < 0.6 {
		w.restart(p, w.between(500*time.Microsecond, 150*time.Millisecond))
	}
	return true
}

// sending is called before each frame is sent. It kills the sender if a crash is planned at this message.
func (w *World) sending(x *peer, f *device.Frame) {
	w.traceMessage(x, f)
	w.frames[uint8(f.Kind)]++
	if f.Kind >= wire.KindData {
		w.dataFrames++
	}
	t := &w.messageCrash
	if t.msg == "" || f.Kind != wire.KindControl || f.Total != 0 {
		return
	}
	m, err := fault.ParseMsg(f.Payload)
	if err != nil || reflect.TypeOf(m).String() != t.msg {
		return
	}
	t.left--
	if t.left > 0 {
		return
	}
	t.msg = ""
	if len(w.members()) < 2 {
		return
	}
	w.kill(x.p, t.kind)
}

// leaves reports whether the process was asked to leave at the end of its program.
func (p *proc) leaves() bool { return p.prog.leaving }

// Kinds returns all kinds.
func Kinds() []Kind {
	ks := make([]Kind, kinds)
	for i := range ks {
		ks[i] = Kind(i)
	}
	return ks
}

// Death reports whether the kind is a death in one phase of a view change. Such a fault is rare, because it needs a view change.
func (k Kind) Death() bool {
	switch k {
	case CoordPrepare, CoordAccept, CoordCommit, CoordGrowth, VoterPromise, VoterAccepted:
		return true
	}
	return false
}
