package chaos

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
)

// Scenario is a named test with faults of one kind, and with limits that its measurements must meet.
type Scenario struct {
	Name, About string
	hosts       int                          // the number of network namespaces that it needs, or 0
	points      bool                         // it needs a binary with fault points
	times       int                          // the number of faults, unless the caller wants fewer
	set         func(cfg *Config)            // changes the configuration, unless it is nil
	run         func(r *runner, n int) error // injects n faults
}

// Scenarios returns all scenarios, the most important first.
func Scenarios() []Scenario {
	return []Scenario{
		{"kills", "kill ranks, rank 0 included, at every fault point and time the recovery (64 MiB resident)", 0, true, 1000, nil, kills(64<<20, 10, 50)},
		{"kills-2g", "like kills, with 2 GiB resident in the killed rank", 0, true, 100, nil, kills(2<<30, 0, 100)},
		{"stop", "stop a rank for longer than a 500 ms deadline, then resume and replace it", 0, false, 20, halfSecond, stopped},
		{"midcopy", "stop a rank in mid-copy, replace it, resume it, and check that it corrupts no buffer", 0, true, 20, halfSecond, midCopy},
		{"reader", "stop a rank while it reads a result, and resume it after the staging buffers were reused", 0, true, 20, halfSecond, reader},
		{"coordinator", "stop the coordinator while another rank dies", 0, false, 20, func(c *Config) { c.Deadline = 4 * time.Second }, coordinator},
		{"late", "delay a rank by 250 ms of a 500 ms deadline, with 4 busy loops running", 0, false, 500, halfSecond, late},
		{"gc", "measure heartbeat delay while callers wait and the garbage collector runs in a loop", 3, false, 1, func(c *Config) { c.Ranks = 3 }, collecting},
		{"cut", "partition one of 3 hosts from the others, then reconnect it", 3, false, 5, three, cutOne},
		{"halves", "partition two hosts of 2 ranks each, or lose the lowest rank's host, with and without a witness", 2, false, 5, func(c *Config) { c.Ranks, c.Deadline, c.spare = 4, 10*time.Second, 1 }, halves},
		{"pair", "partition two of 3 hosts from each other, in one or both directions", 3, false, 4, three, pairCut},
		{"reset", "reset connections in the middle of operations", 0, false, 100, func(c *Config) { c.Links = "tcp" }, resets},
		{"one-peer", "kill a rank in all_to_all after it has sent to exactly one peer", 0, false, 20, func(c *Config) { c.Links = "tcp" }, onePeer},
		{"env", "kill rank 0, which hosts torch's env:// store; its replacement joins through SERRY_PEERS", 0, false, 5, nil, environment},
		{"restarts", "restarts on several hosts: under serry run, lose the quorum, the rendezvous or two hosts, and check that the job goes on", 3, false, 27, restartHosts, restarts},
		{"only-rank", "under serry run, kill the only rank of one of 3 hosts, and time the recovery", 3, false, 30, three, onlyRanks},
		{"cycles", "join, leave and kill repeatedly, one or two ranks at a time, and check for leaks", 0, false, 200, nil, cycles},
		{"overlap", "kill and replace a rank on each of 2 hosts with an overlap, and count the dead ranks' segments still mapped", 2, false, 300, defaultTimeout(4), overlaps},
		{"outage", "take all links between 3 hosts down for 1.2, 5 and 20 s, reconnect hosts up to 1 s apart, and reject TCP for 500 ms", 3, false, 50, defaultTimeout(6), outages},
		{"slow", "sum 32 MiB over 8 ranks on 2 hosts at 100 Mbit/s", 2, false, 10, defaultTimeout(8), slowLinks},
		{"lossy", "sum 8 bytes over 8 ranks on 2 hosts that lose 5% of their packets", 2, false, 10, defaultTimeout(8), lossyLinks},
		{"mtu", "drop the large packets to one of 3 hosts, and check the reason for its eviction", 3, false, 3, defaultTimeout(3), wrongMTU},
	}
}

func halfSecond(c *Config) { c.Deadline = 500 * time.Millisecond }

// three configures three ranks, with a deadline that is longer than the time to notice a silent host.
func three(c *Config) { c.Ranks, c.Deadline = 3, 10*time.Second }

// RunScenarios runs the named scenario, all of them for "all", or random faults for "". cfg.Faults limits each scenario's number of faults.
// After an error it also returns the results so far, of which the last may be partial.
func RunScenarios(ctx context.Context, o Options, cfg Config, name string) (rs []*Result, err error) {
	if name == "" {
		r, err := Run(ctx, o, cfg)
		if r != nil {
			rs = append(rs, r)
		}
		return rs, err
	}
	var names []string
	for _, s := range Scenarios() {
		names = append(names, s.Name)
		if s.Name != name && name != "all" {
			continue
		}
		r, err := s.do(ctx, o, cfg)
		if r != nil {
			rs = append(rs, r)
		}
		if err != nil {
			return rs, fmt.Errorf("%s: %w", s.Name, err)
		}
	}
	if len(rs) == 0 {
		return nil, &UsageError{fmt.Errorf("--scenario %s: want list, all or one of %s", name, strings.Join(names, ", "))}
	}
	return rs, nil
}

func (s *Scenario) do(ctx context.Context, o Options, cfg Config) (*Result, error) {
	cfg.Hosts, cfg.Frames = max(1, s.hosts), false
	if s.set != nil {
		s.set(&cfg)
	}
	if cfg.Links == "rdma" && s.hosts > 1 {
		cfg.Links = "shm" // network namespaces do not separate RDMA devices
	}
	if err := cfg.check(); err != nil {
		return nil, err
	}
	r, err := newRunner(ctx, o, cfg, s.Name)
	if err != nil {
		return nil, err
	}
	defer r.close()
	switch {
	case s.points && !o.Tagged:
		r.res.Skipped = ErrNoFaultpoints.Error()
	case s.hosts > 1 && r.net == nil:
		r.res.Skipped = "cannot create network namespaces, which needs root"
	default:
		if err := s.run(r, min(s.times, cfg.Faults)); err != nil {
			return r.result(err), err
		}
		r.res.atMost("violations", 0, float64(r.res.Violations), "")
		r.res.atMost("hangs", 0, float64(r.res.Hangs), "")
		r.res.atMost("wrong blames", 0, float64(r.res.WrongBlames), "")
	}
	return r.result(nil), nil
}

// runWorlds calls f n times to inject a fault, and starts a new world after every per faults. after, unless it is nil, gets each world's
// histories.
func (r *runner) runWorlds(n, per int, f func(i int) error, after func(run *history.Run)) error {
	for i, idle := 0, 0; i < n; {
		began := i
		err := r.world()
		for k := 0; err == nil && !r.delayed && k < per && i < n; k++ {
			if err = r.sleep(time.Duration(r.rng.IntN(20_000)) * time.Microsecond); err == nil {
				err = f(i)
			}
			i++
			r.progress.Say("%s: %d faults, %d violations, world %d", r.res.Name, r.res.Faults, r.res.Violations, r.worlds)
		}
		if err != nil && !errors.Is(err, errBroken) {
			return err
		}
		if i == began {
			i++
			idle++
			if idle == 3 {
				return fmt.Errorf("chaos: could not start a world: %w", r.failed)
			}
		}
		r.after = after
		if err := r.endWorld(); err != nil {
			return err
		}
	}
	return nil
}

// kills returns a scenario that kills ranks at every fault point. p50 and p99 limit the recovery time in milliseconds; a p50 of 0 sets no
// limit.
func kills(resident int64, p50, p99 float64) func(r *runner, n int) error {
	return func(r *runner, n int) error {
		if resident > 1<<30 {
			r.touch = resident
		} else {
			r.cfg.Resident = resident
		}
		done := func() int {
			k := 0
			for name, p := range r.res.points {
				if name != "pause" {
					k += p.faults
				}
			}
			return k
		}
		for done() < n {
			if err := r.runWorlds(min(r.cfg.PerWorld, n-done()), r.cfg.PerWorld, func(int) error {
				if r.rng.IntN(10) == 0 {
					return r.killAnyTime()
				}
				return r.killAtPoint()
			}, nil); err != nil {
				return err
			}
		}
		r.noteUnreached()
		t := millis(r.res.resume)
		r.res.atLeast("kills", float64(n), float64(r.res.Faults), "")
		if p50 > 0 {
			r.res.atMost("time from the kill to the last survivor's next operation, p50", p50, t.P50, "ms")
		}
		r.res.atMost("time from the kill to the last survivor's next operation, p99", p99, t.P99, "ms")
		if r.missed > 0 {
			r.res.note("%d attempts are not counted because the rank did not reach its fault point", r.missed)
		}
		return nil
	}
}
