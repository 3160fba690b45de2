package chaos

import (
	"fmt"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/testing/harness"
)

// poorLinks runs n worlds that sum the given number of bytes in each step. In each world it calls impair, waits for two sums and for at
// least the given time, and calls repair. No rank may be evicted.
func (r *runner) poorLinks(n, bytes int, atLeast time.Duration, impair func(trial int) error, repair func() error) error {
	r.edit = func(a *RankArgs) { a.Patient, a.Sum = true, bytes }
	var took []int64
	var from, to int64 // the start and the end of the fault in the current world
	lost, wentOn := 0, 0
	err := r.runWorlds(n, 1, func(trial int) error {
		r.res.fault(r.res.Name)
		if err := impair(trial); err != nil {
			return err
		}
		from = harness.Mono()
		err := r.disturb(func() (err error) {
			for sums := 0; err == nil && (sums < 2 || harness.Mono()-from < int64(atLeast)); sums++ { // the first sum may have begun before the fault
				err = r.allGoOn("on poor links", "summed ")
			}
			return err
		})
		to = harness.Mono()
		if err := repair(); err != nil {
			return err
		}
		if err == nil {
			err = r.allGoOn("after the repair", "summed ")
		}
		if err == nil {
			wentOn++
		}
		return err
	}, func(run *history.Run) {
		lost += lostRanks(run)
		took = append(took, sumTimes(&run.Procs[0], from, to)...)
	})
	r.res.atLeast("runs in which the job went on", float64(n), float64(wentOn), "")
	r.res.atMost("ranks lost", 0, float64(lost), "")
	t := millis(took)
	r.res.note("%d sums of %d bytes on poor links: p50 %.1f ms, longest %.0f ms", t.Count, bytes, t.P50, t.Max)
	return err
}

// sumTimes returns the durations of the sums that a process began and completed between two times.
func sumTimes(p *history.Process, from, to int64) (took []int64) {
	var issued int64
	for i := range p.Events {
		e := &p.Events[i]
		if e.Call != (&op{Step: stepOf(e.Call), At: sumAt}).place() {
			continue
		}
		if e.Kind == history.Issue {
			issued = e.Time
		} else if e.Outcome == history.OK && issued >= from && e.Time <= to {
			took = append(took, e.Time-issued)
		}
	}
	return took
}

// slowLinks limits the links to 100 Mbit/s. Their queues hold 50 ms and drop the rest in even trials, and drop nothing in odd ones.
func slowLinks(r *runner, n int) error {
	const bitsPerSecond = 100e6
	if err := r.net.Limit(bitsPerSecond); err != nil {
		r.res.Skipped = err.Error()
		return nil
	}
	if err := r.net.Unlimit(); err != nil {
		return err
	}
	bytes := 32 << 20
	if r.cfg.brief {
		bytes = 4 << 20
	}
	return r.poorLinks(n, bytes, 0, func(trial int) error {
		if trial%2 == 1 {
			return r.net.Limit(bitsPerSecond)
		}
		return r.net.LimitAndDrop(bitsPerSecond, bitsPerSecond/8/20)
	}, r.net.Unlimit)
}

// lossyLinks drops 5% of the packets in each direction for 10 s.
func lossyLinks(r *runner, n int) error {
	if !r.canFilter() {
		return nil
	}
	lasts := 10 * time.Second
	if r.cfg.brief {
		lasts = 2 * time.Second
	}
	lose := func(int) error { return r.eachHost(func(h *harness.Host) error { return h.Lose(5) }) }
	return r.poorLinks(n, 8, lasts, lose, r.unfilter)
}

func (r *runner) unfilter() error { return r.eachHost((*harness.Host).Unfilter) }

// canFilter reports whether packets can be filtered, and marks the scenario as skipped if not.
func (r *runner) canFilter() bool {
	err := r.unfilter()
	if err != nil {
		r.res.Skipped = err.Error()
	}
	return err == nil
}

// wrongMTU drops the large packets to the last of three hosts. Its rank must be evicted for a reason that names the MTU, the others
// must go on, and a replacement must join after the repair.
func wrongMTU(r *runner, n int) error {
	if !r.canFilter() {
		return nil
	}
	r.edit = func(a *RankArgs) { a.Patient, a.Sum = true, 1<<20 }
	victim := r.cfg.Ranks - 1
	var took []int64
	var began int64
	named, replaced := 0, 0
	err := r.runWorlds(n, 1, func(int) error {
		r.res.fault("mtu", victim)
		began = harness.Mono()
		err := r.evictForMTU(victim)
		if err == nil {
			err = r.replace(victim)
		}
		if err == nil {
			err = r.allGoOn("after the repair", "summed ")
		}
		if err == nil {
			replaced++
		}
		return err
	}, func(run *history.Run) {
		at, epoch, why := lostAt(run, victim, began)
		if epoch == 0 {
			return
		}
		took = append(took, at-began)
		if len(took) == 1 {
			r.res.note("reason: %s", why)
		}
		if strings.Contains(why, "MTU") {
			named++
		}
	})
	r.res.atLeast("evictions whose reason named the MTU", float64(n), float64(named), "")
	r.res.atLeast("runs in which the job went on with a replacement", float64(n), float64(replaced), "")
	r.res.atMost("longest time until the eviction", 15_000, millis(took).Max, "ms")
	return err
}

// evictForMTU keeps large packets from a rank until the others go on without it, and then waits for it to exit.
func (r *runner) evictForMTU(victim int) error {
	m, host, marks := r.w.Live[victim], r.net.Hosts[r.hostOf(victim)], r.marks()
	fault := r.w.Record(m, history.Slow, true)
	if err := host.LoseLarge(1400); err != nil {
		return err
	}
	err := r.find(r.w.Live[0], marks[0], setupLimit, func(line string) bool { return line == fmt.Sprint("lost=", victim) })
	if err != nil {
		err = r.broken("P5", "%s was not evicted, although it received no large packets: %s", m.Name, firstLine(err))
	} else {
		err = r.survive(marks, "wrong MTU", victim)
	}
	if err := host.Unfilter(); err != nil {
		return err
	}
	r.w.Until(fault)
	if err == nil && !r.wait(m, hangLimit) {
		return r.broken("P5", "%s did not exit after it was evicted", m.Name)
	}
	return err
}
