package fault

import (
	"container/heap"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/serry-project/serry/internal/testing/long"
)

var (
	simRuns  = flag.Int("fault.runs", 0, "schedules of the simulation (0: 500, or 5000 with -tags long)")
	simSeed  = flag.Uint64("fault.seed", 0, "run only this schedule, and print what happens")
	simFind  = flag.Uint64("fault.find", 0, "run at most so many schedules of each kind, until a rule is broken")
	simFirst = flag.Uint64("fault.first", 1, "first seed")
)

// faults schedules n faults in the first seconds of the run.
func (w *world) faults(n int) {
	kinds := 1 + w.rng.IntN(6)
	pick := func() *proc { return w.procs[w.rng.IntN(len(w.procs))] }
	storm := w.chance(0.3) // in a storm, all faults happen at nearly the same time
	start := w.rnd(5*ms, 60*ms)
	for range kinds {
		t := w.rnd(5*ms, 700*ms)
		if storm {
			t = start + w.rnd(0, 6*ms)
		}
		switch w.rng.IntN(16) {
		case 0, 1, 2:
			w.at(t, func() { p := pick(); w.tr("crash %v", p.id); p.crash() })
		case 3:
			w.at(t, func() { pick().fuse = 1 + w.rng.IntN(12) })
		case 4: // kill all processes of a host, or all but one
			w.at(t, func() {
				h, keep := w.rng.IntN(w.hosts), w.chance(0.8)
				for _, p := range w.procs {
					if p.host == h && !p.dead {
						if keep {
							keep = false
							continue
						}
						w.tr("crash %v with its host", p.id)
						p.crash()
					}
				}
			})
		case 5, 6:
			w.at(t, func() { w.pause(pick(), w.rnd(ms, 4*simHL)) })
		case 7: // partition the network
			w.at(t, func() {
				side := make([]bool, w.hosts)
				for i := range side {
					side[i] = w.chance(0.5)
				}
				w.cut(func(p, q *proc) bool { return side[p.host] != side[q.host] }, w.rnd(10*ms, 8*simHL))
			})
		case 8: // break one link
			w.at(t, func() {
				a, b := pick(), pick()
				w.cut(func(p, q *proc) bool {
					return p.host != q.host && (p == a && q == b || p == b && q == a)
				}, w.rnd(10*ms, 8*simHL))
			})
		case 9, 10: // restart a rank
			w.at(t, func() {
				p := pick()
				w.tr("%v crashes and comes back", p.id)
				p.crash()
				slot := p.id.Slot
				if p.id.Inc == 0 || w.chance(0.3) {
					slot = -1
				}
				h := p.host
				if w.chance(0.3) {
					h = w.rng.IntN(w.hosts)
				}
				w.at(w.rnd(0, 100*ms), func() { w.newProc(h).join(slot) })
			})
		case 11: // start a joiner, possibly to replace a live rank
			w.at(t, func() {
				slot := -1
				if w.chance(0.5) {
					slot = w.rng.IntN(n)
				}
				p := w.newProc(w.rng.IntN(w.hosts))
				p.join(slot)
				if w.chance(0.3) {
					w.at(w.rnd(0, 300*ms), p.crash)
				}
			})
		case 12:
			w.at(t, func() {
				p := pick()
				p.deed = true // it will be late, which justifies its eviction
				switch w.rng.IntN(4) {
				case 0:
					p.leave = true
				case 1:
					p.stuck = true
					w.tr("%v is stuck", p.id)
				case 2:
					p.do(func() { p.step(Abort{100, "a test"}) })
				case 3:
					p.do(func() { p.step(Abort{1, "a test"}) })
				}
			})
		case 14: // a link fails in one direction
			w.at(t, func() {
				a, b := pick(), pick()
				w.cut(func(p, q *proc) bool { return p.host != q.host && p == a && q == b }, w.rnd(10*ms, 12*simHL))
			})
		case 15: // a rank reaches its Boundary late
			w.at(t, func() { p := pick(); p.deed, p.slow = true, w.rnd(simHL, 3*simHL) })
		case 13: // the current proposer crashes
			w.at(t, func() {
				for _, p := range w.procs {
					if !p.dead && p.m != nil && p.m.proposer.attempt != nil {
						w.tr("crash of a coordinator %v", p.id)
						p.crash()
						return
					}
				}
				pick().fuse = 1 + w.rng.IntN(5)
			})
		}
	}
}

func (w *world) pause(p *proc, d Time) {
	if p.pause || p.dead {
		return
	}
	w.tr("%v is stopped for %v", p.id, d)
	p.pause, p.deed = true, p.deed || d > simHL*3/4
	w.watch(p)
	w.at(d, func() {
		w.tr("%v goes on", p.id)
		p.pause = false
		w.watch(p)
		back := p.back
		p.back = nil
		for _, f := range back {
			p.do(f)
		}
	})
}

// cut breaks the selected links for the time d. Messages sent meanwhile arrive afterwards.
func (w *world) cut(which func(p, q *proc) bool, d Time) {
	var ps [][2]int
	for _, p := range w.procs {
		for _, q := range w.procs {
			k := [2]int{p.pid, q.pid}
			if p == q || !which(p, q) {
				continue
			}
			if w.links[k] == nil {
				w.links[k] = &link{}
			}
			if !w.links[k].down {
				w.links[k].down = true
				if d > simHL*3/4 {
					p.deed, q.deed = true, true
				}
				ps = append(ps, k)
				w.watchPair(p, q)
			}
		}
	}
	w.tr("links down for %v: %v", d, ps)
	w.at(d, func() {
		for _, k := range ps {
			l := w.links[k]
			l.down = false
			for range len(l.queue) {
				w.at(ms/10, func() {
					if !l.down {
						l.pop()
					}
				})
			}
			w.watchPair(w.procs[k[0]], w.procs[k[1]])
		}
		w.tr("links up: %v", ps)
	})
}

func (w *world) run(until Time) {
	for len(w.q) > 0 && w.q[0].at <= until && len(w.fails) == 0 {
		e := heap.Pop(&w.q).(simEvent)
		w.now = max(w.now, e.at)
		e.run()
		if w.steps > 200_000 {
			w.bad("the world does not come to rest: %d steps", w.steps)
		}
	}
	w.now = max(w.now, until)
}

// simulate runs one schedule and returns its world.
func simulate(seed uint64, trace bool) *world {
	shape := seed * 0x9e3779b97f4a7c15 >> 40
	n := 2 + int(shape%6)
	hosts := 1 + int(shape/6%3)
	w := newWorld(seed, n, hosts)
	w.trace = trace
	w.faults(n)
	w.run(2200 * ms)
	w.rest()
	return w
}

// rest checks that the survivors eventually go on once the faults have stopped.
func (w *world) rest() {
	for range 4 {
		if len(w.fails) > 0 {
			return
		}
		if len(w.unsettled()) == 0 {
			return
		}
		w.run(w.now + 10*simHL)
	}
	for _, s := range w.unsettled() {
		w.bad("%s", s)
	}
}

// unsettled lists what has not recovered since the last fault.
func (w *world) unsettled() (what []string) {
	bad := func(f string, a ...any) { what = append(what, fmt.Sprintf(f, a...)) }
	var newest *View
	for _, p := range w.procs {
		if p.m != nil && !p.dead && (newest == nil || p.m.view.Epoch > newest.Epoch) {
			newest = &p.m.view
		}
	}
	if newest == nil {
		return nil
	}
	stuck := false // a rank whose program hangs reaches no further Boundary, so joiners cannot be admitted
	for _, x := range newest.Members {
		p := w.find(x.ID)
		stuck = stuck || p != nil && p.stuck
	}
	before := map[int]int{}
	for _, p := range w.procs {
		before[p.pid] = p.index
	}
	w.run(w.now + 2*simHL)
	for _, p := range w.procs {
		switch {
		case p.m == nil && !p.dead && !stuck:
			bad("pid %d still waits to join (slot %d)", p.pid, p.joinSlot)
		case p.m == nil || p.dead: // the process has not started or has ended
		case p.m.view.Epoch != newest.Epoch:
			bad("rank %v is in epoch %d, others in %d", p.id, p.m.view.Epoch, newest.Epoch)
		case findMember(newest.Members, p.id) == nil:
			bad("rank %v lives and is not in epoch %d, and does not know", p.id, newest.Epoch)
		case !p.stuck && p.index == before[p.pid]:
			bad("rank %v does not go on: busy %v group %d op %d boundary %v held %v at %d (of %d)",
				p.id, p.busy, p.group, p.seq, p.inBound, p.holding, p.holdAt, p.bound)
		}
	}
	for _, x := range newest.Members {
		if p := w.find(x.ID); p == nil || p.dead {
			bad("rank %v is dead and in epoch %d", x.ID, newest.Epoch)
		}
	}
	return what
}

func TestSimulation(t *testing.T) {
	long.Slow(t)
	if *simSeed != 0 {
		w := simulate(*simSeed, true)
		fmt.Fprintln(os.Stdout, w.log.String())
		for _, f := range w.fails {
			t.Error(f)
		}
		return
	}
	runs := *simRuns
	if runs == 0 {
		runs = 5000
		if !long.Enabled || testing.Short() {
			runs = 500
		}
	}
	begin, steps, done, grown, changes, bad, empty, epochs := time.Now(), 0, 0, 0, 0, 0, 0, 0
	for i := range uint64(runs) {
		w := simulate(*simFirst+i, false)
		steps, done, grown, changes = steps+w.steps, done+w.doneSum, grown+w.grown, changes+w.changes
		n := 0
		for _, v := range w.values {
			epochs++
			if strings.Contains(v.Why, "suspicion was withdrawn") {
				n++
			}
		}
		empty += n
		if n > 6 {
			t.Logf("seed %d: %d changes without a change", *simFirst+i, n)
		}
		for _, f := range w.fails {
			t.Errorf("seed %d: %s", *simFirst+i, f)
		}
		if len(w.fails) > 0 {
			bad++
			if bad > 10 {
				t.FailNow()
			}
		}
	}
	d := time.Since(begin)
	t.Logf("%d schedules in %v (%.0f/s): %d steps, %d returns, %d installs, %d of them growth; %d changes, %d of them empty", runs, d.Round(time.Millisecond),
		float64(runs)/d.Seconds(), steps, done, changes, grown, epochs, empty)
}

// TestFind looks for the first schedule that violates a guarantee. Package mutate runs it on deliberately broken production code.
func TestFind(t *testing.T) {
	if *simFind == 0 {
		t.Skip("with -fault.find")
	}
	searching = true
	defer func() { searching = false }()
	for seed := uint64(1); seed <= *simFind; seed++ {
		for _, w := range []*world{simulate(seed, false), simulateHalves(seed, false)} {
			if len(w.fails) > 0 {
				t.Fatalf("schedule %d: %s", seed, w.fails[0])
			}
		}
	}
}

// searching turns off the checks that would stop a schedule early, so that a mutation must be detected by a real disagreement between
// ranks.
var searching bool

// TestReplay checks that two runs of one schedule are identical.
func TestReplay(t *testing.T) {
	for seed := range uint64(30) {
		a, b := simulate(seed+1, true), simulate(seed+1, true)
		if a.log.String() != b.log.String() {
			t.Fatalf("seed %d runs differently the second time", seed+1)
		}
	}
}
