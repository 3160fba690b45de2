package bench

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/progress"
)

// IdleConfig holds the flags of serry bench idle.
type IdleConfig struct {
	Ranks int           `json:"ranks"`
	Links string        `json:"links"`
	For   time.Duration `json:"for_ns"`
}

// IdleDefaults returns the default flags.
func IdleDefaults() IdleConfig {
	return IdleConfig{Ranks: 4, Links: "auto", For: 10 * time.Second}
}

// Idle adds up the processor time of ranks that have joined, opened an ep.Buffer, and do nothing.
func Idle(ctx context.Context, o Options, cfg IdleConfig) (*Result, error) {
	var bad checks
	bad.ranks(cfg.Ranks, 1)
	bad.links(cfg.Links)
	bad.that(cfg.For >= time.Millisecond, "for", cfg.For, "at least 1ms")
	if err := bad.err(); err != nil {
		return nil, err
	}
	res := newResult("idle", cfg, "%d ranks, links %s, CPU time over %v", cfg.Ranks, cfg.Links, cfg.For)
	c, err := newCrew(ctx, o)
	if err != nil {
		return nil, err
	}
	defer c.close()
	p := progress.On(o.Progress)
	defer p.Clear()
	p.Say("idle: starting %d ranks", cfg.Ranks)
	d := EPDefaults().Shape
	d.Replicas = min(2, cfg.Ranks)
	ps, err := c.startRanks(cfg.Ranks, rankArgs{Program: "idle", Links: cfg.Links, Shape: d})
	if err != nil {
		return nil, err
	}
	if err := c.gather(ps, "ready", time.Minute, nil, nil); err != nil {
		return nil, err
	}
	wait := func(d time.Duration) error {
		e, err := c.next(d)
		switch {
		case err == nil && e.end:
			return fmt.Errorf("bench: %s", e.p.ended())
		case err == nil:
			return fmt.Errorf("bench: unexpected output from rank %d: %q", e.p.rank, e.text)
		case err == errTimeout:
			return nil
		}
		return err
	}
	if err := wait(min(2*time.Second, cfg.For)); err != nil { // let the work that follows a join finish
		return nil, err
	}
	read := func() (ticked, exact []time.Duration, err error) {
		for _, q := range ps {
			t, e, err := cpu(q.Pid())
			if err != nil {
				return nil, nil, err
			}
			ticked, exact = append(ticked, t), append(exact, e)
		}
		return ticked, exact, nil
	}
	t0, e0, err := read()
	if err != nil {
		return nil, err
	}
	p.Say("idle: measuring for %v", cfg.For)
	if err := wait(cfg.For); err != nil {
		return nil, err
	}
	t1, e1, err := read()
	if err != nil {
		return nil, err
	}
	var ticked, exact time.Duration
	for i := range ps {
		res.note("rank %d: %s by its CPU clock, %s by scheduler ticks", i, short(e1[i]-e0[i]), short(t1[i]-t0[i]))
		ticked += t1[i] - t0[i]
		exact += e1[i] - e0[i]
	}
	res.note("total: %s by CPU clocks, %s by scheduler ticks (utime + stime)", short(exact), short(ticked))
	res.figure("total CPU time", max(ticked, exact))
	return res, nil
}

// idle is the program that each rank of Idle runs.
func (r *rank) idle() error {
	w, err := r.join()
	if err != nil {
		return err
	}
	if _, err := r.open(w); err != nil {
		return err
	}
	r.say("ready")
	<-r.told // block until the parent ends this process
	return nil
}
