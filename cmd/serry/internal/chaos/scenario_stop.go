package chaos

import (
	"fmt"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/testing/harness"
)

// lostAt finds the first loss of a slot after a given time, and returns its time, epoch and reason. The epoch is 0 if there is none.
func lostAt(run *history.Run, slot int, after int64) (at int64, epoch uint64, why string) {
	for p := range run.Procs {
		for i := range run.Procs[p].Events {
			e := &run.Procs[p].Events[i]
			if e.Kind == history.Lost && e.Set.Has(slot) && e.Time >= after && (epoch == 0 || e.Time < at) {
				at, epoch, why = e.Time, e.Epoch, e.Why
			}
		}
	}
	return at, epoch, why
}

// excludedIn counts the processes that were lost and did not leave.
func excludedIn(run *history.Run) (n int) {
	for p := range run.Procs {
		x := &run.Procs[p]
		if len(x.Events) == 0 || ended(x) == history.Left {
			continue
		}
		if _, epoch, _ := lostAt(run, x.Slot, x.Events[0].Time); epoch != 0 {
			n++
		}
	}
	return n
}

// ended returns the outcome with which a process ended by itself, or 0.
func ended(p *history.Process) history.Outcome {
	for i := range p.Events {
		if e := &p.Events[i]; e.Kind == history.Ended {
			return e.Outcome
		}
	}
	return 0
}

// stopFault returns the first Stop fault of a process, or nil.
func stopFault(run *history.Run, p int) *history.Fault {
	for i := range run.Faults {
		if d := &run.Faults[i]; d.Proc == p && d.What == history.Stop {
			return d
		}
	}
	return nil
}

// exclusions counts what happened to ranks that were stopped for longer than the deadline.
type exclusions struct {
	count, named, evicted int
	first, last           int64 // the shortest and the longest time from the stop to the eviction
}

func (x *exclusions) add(run *history.Run) {
	for p := range run.Procs {
		d := stopFault(run, p)
		if d == nil || !d.MayEvict {
			continue
		}
		at, epoch, why := lostAt(run, run.Procs[p].Slot, d.Time)
		if epoch == 0 {
			continue
		}
		took := at - d.Time
		if x.count == 0 || took < x.first {
			x.first = took
		}
		x.last = max(x.last, took)
		x.count++
		if strings.Contains(why, fmt.Sprintf("rank %d", run.Procs[p].Slot)) {
			x.named++
		}
		if ended(&run.Procs[p]) == history.Evicted {
			x.evicted++
		}
	}
}

func (x *exclusions) report(r *Result, n int) {
	r.atLeast("excluded", float64(n), float64(x.count), "")
	r.atLeast("evictions that named the stopped rank", float64(n), float64(x.named), "")
	r.atLeast("resumed ranks that got ErrEvicted", float64(n), float64(x.evicted), "")
}

// stopped stops ranks at random moments, for longer than the deadline.
func stopped(r *runner, n int) error {
	var x exclusions
	if err := r.runWorlds(n, 5, func(int) error { return r.stop() }, x.add); err != nil {
		return err
	}
	x.report(r.res, n)
	r.res.atLeast("shortest time from SIGSTOP to eviction", ms(int64(r.cfg.Deadline)), ms(x.first), "ms")
	r.res.note("longest time from SIGSTOP to eviction: %.0f ms", ms(x.last))
	return nil
}

// stopAt makes a rank stop itself at a fault point. Once the others have evicted it, stopAt calls f and resumes the rank, which must then
// exit.
func (r *runner) stopAt(point string, nth int, f func(v int) error) error {
	v := r.victim()
	m, marks := r.w.Live[v], r.marks()
	if err := r.tell(m, "stop %s %d", point, nth); err != nil {
		return err
	}
	for until := time.Now().Add(r.scaled(setupLimit)); m.State() != "T"; {
		if time.Now().After(until) || m.Ended() {
			return r.broken("P5", "%s did not stop at %s", m.Name, point)
		}
		if err := r.sleep(time.Millisecond); err != nil {
			return err
		}
	}
	r.res.fault(point, v)
	if err := r.survive(marks, point, v); err != nil {
		return err
	}
	if err := f(v); err != nil {
		return err
	}
	r.w.Cont(m)
	if !r.wait(m, hangLimit) {
		return r.broken("P5", "%s did not exit after it was stopped at %s, evicted and resumed", m.Name, point)
	}
	return nil
}

// midCopy stops ranks while they copy, and replaces them before they are continued.
func midCopy(r *runner, n int) error {
	points := []string{faultpoint.PublishMid, faultpoint.PullMid, faultpoint.PublishBefore, faultpoint.SealBefore}
	var x exclusions
	err := r.runWorlds(n, 5, func(i int) error {
		return r.stopAt(points[i%len(points)], 1+r.rng.IntN(12), func(v int) error {
			if err := r.replace(v); err != nil {
				return err
			}
			return r.step(r.w.Live[v]) // so that the staging buffers are reused before the rank resumes
		})
	}, x.add)
	x.report(r.res, n)
	r.res.note("every rank keeps checking its last %d buffers; a changed buffer violates P4", canaryCount)
	return err
}

// reader stops ranks while they read the result of a completed operation, and resumes them after its buffers were reused.
func reader(r *runner, n int) error {
	r.edit = func(a *RankArgs) { a.Sync = true }
	points := []string{faultpoint.PullMid, faultpoint.DecideAfter}
	var x exclusions
	success := 0
	err := r.runWorlds(n, 5, func(i int) error {
		gone := 0
		err := r.stopAt(points[i%len(points)], 1+r.rng.IntN(12), func(v int) error {
			gone = v
			u := (v + 1) % r.cfg.Ranks
			for range 3 { // at least 30 steps, which reuse every staging buffer
				if err := r.step(r.w.Live[u]); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
		return r.replace(gone)
	}, func(run *history.Run) {
		x.add(run)
		success += successAfter(run)
	})
	x.report(r.res, n)
	if r.hasTCP() { // the rank may have had all bytes in its own memory when it stopped, and the checker verifies that result
		r.res.note("stopped operations that returned success, with a verified result: %d", success)
	} else {
		r.res.atMost("stopped operations that returned success", 0, float64(success), "")
	}
	return err
}

// successAfter counts the processes that were stopped in an operation until their eviction, and still returned success from it. The program
// must be Sync, so that only one operation was running.
func successAfter(run *history.Run) (n int) {
	for p := range run.Procs {
		d := stopFault(run, p)
		if d == nil {
			continue
		}
		for i := range run.Procs[p].Events {
			if e := &run.Procs[p].Events[i]; e.Kind == history.Return && e.Time >= d.Until {
				if e.Outcome == history.OK {
					n++
				}
				break // only the first return is from the interrupted operation
			}
		}
	}
	return n
}

// coordinator stops rank 0 and kills another. Rank 0 stays stopped for longer than the heartbeat limit of 1 s, after
// which another rank takes over.
func coordinator(r *runner, n int) error {
	type trial struct{ dead, zero *Member }
	var trials []trial
	var took []int64
	excluded := 0
	err := r.runWorlds(n, 5, func(int) error {
		v := 1 + r.rng.IntN(r.cfg.Ranks-1)
		marks := r.marks()
		zero, dead := r.w.Live[0], r.w.Live[v]
		r.res.fault("coordinator", v)
		r.w.Stop(zero, false)
		r.w.Kill(dead)
		trials = append(trials, trial{dead, zero})
		err := r.sleep(1500 * time.Millisecond)
		r.w.Cont(zero)
		if err != nil {
			return err
		}
		if err := r.survive(marks, "coordinator stopped", v); err != nil {
			return err
		}
		return r.replace(v)
	}, func(run *history.Run) {
		for _, t := range trials {
			at, epoch, _ := lostAt(run, t.dead.Args.Rank, t.dead.killed)
			if epoch != 0 {
				took = append(took, at-t.dead.killed)
			}
			if _, e, _ := lostAt(run, 0, t.dead.killed); e != 0 && e <= epoch {
				excluded++
			}
		}
		trials = nil
	})
	m := millis(took)
	r.res.atLeast("trials", float64(n), float64(len(took)), "")
	r.res.atMost("longest time from the death to the new epoch", 1200, m.Max, "ms")
	r.res.atMost("evictions of the coordinator", 0, float64(excluded), "")
	r.res.note("from the death to the new epoch: p50 %.1f ms, p99 %.1f ms", m.P50, m.P99)
	return err
}

// late delays ranks by half of the deadline, while busy loops run beside them.
func late(r *runner, n int) error {
	stop, err := r.busy(4)
	if err != nil {
		return err
	}
	defer stop()
	excluded := 0
	err = r.runWorlds(n, 100, func(int) error {
		v := r.victim()
		r.res.fault("late", v)
		m := r.w.Live[v]
		fault := r.w.Record(m, history.Slow, false)
		err := r.tell(m, "late %v", r.cfg.Deadline/2)
		r.w.Until(fault)
		return err
	}, func(run *history.Run) {
		excluded += excludedIn(run)
	})
	r.res.atLeast("late arrivals", float64(n), float64(r.res.Faults), "")
	r.res.atMost("excluded", 0, float64(excluded), "")
	return err
}

// busy starts processes that do nothing but use a processor.
func (r *runner) busy(n int) (stop func(), err error) {
	var ps []*harness.Proc
	stop = func() {
		for _, p := range ps {
			p.Signal(syscall.SIGKILL)
			<-p.Done()
		}
	}
	for range n {
		p, err := r.launchOn(nil, "busy", `{"Busy":true}`)
		if err != nil {
			stop()
			return nil, err
		}
		ps = append(ps, p)
	}
	return stop, nil
}
