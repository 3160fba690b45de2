package chaos

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/testing/harness"
)

// heartbeatLimit is pg's default.
const heartbeatLimit = time.Second

// defaultTimeout gives operations pg's default timeout.
func defaultTimeout(ranks int) func(*Config) {
	return func(c *Config) { c.Ranks, c.Deadline, c.Resident = ranks, 30*time.Second, 0 }
}

// outageCase is a fault of the whole network that must cost no rank.
type outageCase struct {
	name   string
	filter bool                             // it needs nftables
	do     func(r *runner, trial int) error // returns when the network is repaired
}

// outageCases has the shortest ones first, for runs with few faults.
var outageCases = []outageCase{
	{name: "all links down for 1.2 s", do: linksDown(1200 * time.Millisecond)},
	{name: "a firewall rejects for 500 ms", do: firewallRejects, filter: true},
	{name: "hosts return up to 1 s apart", do: returnApart},
	{name: "all links down for 5 s", do: linksDown(5 * time.Second)},
	{name: "all links down for 20 s", do: linksDown(20 * time.Second)},
}

// linksDown turns the switch off in even trials, so that packets vanish. In odd trials it turns the hosts' interfaces off, so that sending
// fails.
func linksDown(d time.Duration) func(r *runner, trial int) error {
	return func(r *runner, trial int) error {
		set := r.net.SwitchOff
		if trial%2 == 1 {
			set = func(down bool) error { return r.eachHost(func(h *harness.Host) error { return h.Cut(down) }) }
		}
		if err := set(true); err != nil {
			return err
		}
		if err := r.sleep(d); err != nil {
			return err
		}
		return set(false)
	}
}

func firewallRejects(r *runner, trial int) error {
	const d = 500 * time.Millisecond
	if err := r.net.Hosts[trial%r.cfg.Hosts].Reject(d); err != nil {
		return err
	}
	return r.sleep(d)
}

// returnApart ends an outage for two hosts, which then have a quorum, and later for the third. Over ten trials, the third host's delay goes
// from 0.1 to 1 heartbeat limit.
func returnApart(r *runner, trial int) error {
	last, apart := trial%r.cfg.Hosts, heartbeatLimit*time.Duration((trial+4)%10+1)/10
	if err := r.net.SwitchOff(true); err != nil {
		return err
	}
	if err := r.net.Isolate(last, true); err != nil {
		return err
	}
	if err := r.sleep(2 * heartbeatLimit); err != nil {
		return err
	}
	if err := r.net.SwitchOff(false); err != nil {
		return err
	}
	if err := r.sleep(apart); err != nil {
		return err
	}
	return r.net.Isolate(last, false)
}

func (r *runner) eachHost(f func(h *harness.Host) error) error {
	for _, h := range r.net.Hosts {
		if err := f(h); err != nil {
			return err
		}
	}
	return nil
}

// outages runs the cases in turn. Every trial has a world of its own, so that none profits from the grace period after another.
func outages(r *runner, n int) error {
	r.edit = func(a *RankArgs) { a.Patient = true }
	noFilter := r.net.Hosts[0].Unfilter()
	for i, c := range outageCases {
		trials := (n + len(outageCases) - 1 - i) / len(outageCases)
		if trials == 0 {
			continue
		}
		if c.filter && noFilter != nil {
			r.res.Skipped = fmt.Sprintf("%s: %v", c.name, noFilter)
			continue
		}
		var repaired int64 // when the current world's network was repaired, or 0 if the trial has failed
		var resumed []int64
		lost := 0
		err := r.runWorlds(trials, 1, func(trial int) error {
			r.res.fault(c.name)
			if err := r.disturb(func() error { return c.do(r, trial) }); err != nil {
				return err
			}
			at := harness.Mono()
			err := r.allGoOn(c.name, "step ")
			if err == nil {
				repaired = at
			}
			return err
		}, func(run *history.Run) {
			lost += lostRanks(run)
			if repaired != 0 {
				resumed = append(resumed, nextOperation(run, repaired))
			}
			repaired = 0
		})
		if err != nil {
			return err
		}
		t := millis(resumed)
		r.res.atLeast(c.name+": trials in which the job went on", float64(trials), float64(t.Count), "")
		r.res.atMost(c.name+": ranks lost", 0, float64(lost), "")
		r.res.atMost(c.name+": longest time from the repair to the next operation", 2000, t.Max, "ms")
		r.res.note("%s: from the repair to the next operation: p50 %.0f ms", c.name, t.P50)
	}
	return nil
}

// disturb tells the checker that all ranks are slow while f runs, and that none may be evicted for it.
func (r *runner) disturb(f func() error) error {
	for _, m := range r.w.Live {
		defer r.w.Until(r.w.Record(m, history.Slow, false))
	}
	return f()
}

// allGoOn waits until every rank has printed another line with a prefix.
func (r *runner) allGoOn(what, prefix string) error {
	marks := r.marks()
	return r.all(nil, func(m *Member) error {
		if err := r.find(m, marks[m.Args.Rank], setupLimit, func(line string) bool { return strings.HasPrefix(line, prefix) }); err != nil {
			return r.broken("P5", "%s: %s did not go on: %s", what, m.Name, firstLine(err))
		}
		return nil
	})
}

// lostRanks counts the processes that were evicted or gave up, in a world in which none is killed.
func lostRanks(run *history.Run) (n int) {
	for p := range run.Procs {
		x := &run.Procs[p]
		_, epoch, _ := lostAt(run, x.Slot, 0)
		if end := ended(x); end != history.Left && (end != 0 || epoch != 0) {
			n++
		}
	}
	return n
}

// nextOperation returns how long after the time at the last rank completed an operation of the world that it had issued after that time.
func nextOperation(run *history.Run, at int64) (longest int64) {
	for p := range run.Procs {
		events := run.Procs[p].Events
		issue := slices.IndexFunc(events, func(e history.Event) bool {
			return e.Time > at && e.Kind == history.Issue && e.Group == run.World && e.Op != history.Boundary && !e.Op.Local()
		})
		if issue < 0 {
			continue
		}
		for _, e := range events[issue:] {
			if e.Kind == history.Return && e.Call == events[issue].Call {
				longest = max(longest, e.Time-at)
				break
			}
		}
	}
	return longest
}
