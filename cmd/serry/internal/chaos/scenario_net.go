package chaos

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/cmd/serry/internal/history"
)

// reached collects the times from a partition to the majority's next operation (on), and to the minority's ErrNoQuorum (out).
type reached struct{ on, out []int64 }

// report adds the times to a result. barOn and barOut say which of them must stay below 1.5 s.
func (x *reached) report(r *Result, n int, barOn, barOut bool) {
	on, out := millis(x.on), millis(x.out)
	r.atLeast("trials", float64(n), float64(len(x.on)), "")
	if barOn {
		r.atMost("longest time from the partition to the majority's next operation", 1500, on.Max, "ms")
	}
	r.note("from the partition to the majority's next operation: p50 %.0f ms, longest %.0f ms", on.P50, on.Max)
	if out.Count > 0 {
		if barOut {
			r.atMost("longest time from the partition to ErrNoQuorum", 1500, out.Max, "ms")
		}
		r.note("from the partition to ErrNoQuorum: p50 %.0f ms, longest %.0f ms", out.P50, out.Max)
	}
}

// quorumLost returns when a process got ErrNoQuorum, or 0.
func quorumLost(p *history.Process) int64 {
	for i := range p.Events {
		if e := &p.Events[i]; e.Outcome == history.NoQuorum {
			return e.Time
		}
	}
	return 0
}

// add adds the times of each partition of a run.
func (x *reached) add(run *history.Run) {
	for i := range run.Faults {
		d := &run.Faults[i]
		if d.What == history.Minority {
			if at := quorumLost(&run.Procs[d.Proc]); at != 0 {
				x.out = append(x.out, at-d.Time)
			}
		}
		if d.What == history.Cut && d.MayEvict {
			if t := resumedAfter(run, d.Proc, d.Time); t > 0 {
				x.on = append(x.on, t)
			}
		}
	}
}

// cutOne cuts off one of three hosts at a time, and reconnects it.
func cutOne(r *runner, n int) error {
	var x reached
	err := r.runWorlds(n, 3, func(int) error { return r.cutHost() }, x.add)
	x.report(r.res, n, true, false)
	r.res.note("after each partition, a replacement for the isolated rank joined")
	return err
}

// pairCut cuts two of three hosts from each other, in both directions or one: the view must drop the higher rank of the two.
func pairCut(r *runner, n int) error {
	evicted, right := 0, 0
	var x reached
	err := r.runWorlds(n, 1, func(i int) error {
		a, b := 0, 1+i/2%2
		hosts := r.net.Hosts
		marks := r.marks()
		m := r.w.Live[b]
		name := fmt.Sprintf("cut between %d and %d", a, b)
		if i%2 == 1 {
			name = fmt.Sprintf("cut from %d to %d", a, b)
		}
		r.res.fault(name, b)
		fault := r.w.Record(m, history.Cut, true)
		heal := func() error {
			return errors.Join(hosts[a].CutTo(hosts[b], false), hosts[b].CutTo(hosts[a], false))
		}
		defer func() { _ = heal() }() // the next world uses the same hosts
		if err := hosts[a].CutTo(hosts[b], true); err != nil {
			return err
		}
		if i%2 == 0 {
			if err := hosts[b].CutTo(hosts[a], true); err != nil {
				return err
			}
		}
		if err := r.survive(marks, name, b); err != nil {
			return err
		}
		right++
		if !r.wait(m, hangLimit) {
			return r.broken("P5", "%s did not exit after it was evicted", m.Name)
		}
		if err := heal(); err != nil {
			return err
		}
		r.w.Until(fault)
		return r.replace(b)
	}, func(run *history.Run) {
		x.add(run)
		for p := range run.Procs {
			if ended(&run.Procs[p]) == history.Evicted {
				evicted++
			}
		}
	})
	x.report(r.res, n, false, false)
	r.res.atLeast("runs in which the higher rank was evicted", float64(n), float64(right), "")
	r.res.atLeast("runs in which it got ErrEvicted", float64(n), float64(evicted), "")
	return err
}

// resets closes connections while operations run.
func resets(r *runner, n int) error {
	excluded := 0
	after := func(run *history.Run) { excluded += excludedIn(run) }
	for r.res.Faults < n {
		if err := r.runWorlds(min(25, n-r.res.Faults), 25, func(int) error { return r.breakConnection("reset") }, after); err != nil {
			return err
		}
	}
	r.res.atLeast("connections reset", float64(n), float64(r.res.Faults), "")
	r.res.atMost("excluded", 0, float64(excluded), "")
	return nil
}
