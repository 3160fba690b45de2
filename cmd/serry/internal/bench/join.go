package bench

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/progress"
)

// JoinConfig holds the flags of serry bench join.
type JoinConfig struct {
	Ranks int    `json:"ranks"`
	N     int    `json:"n"`
	Links string `json:"links"`
	Shape shape  `json:"shape"`
}

// JoinDefaults returns the default flags.
func JoinDefaults() JoinConfig {
	return JoinConfig{Ranks: 4, N: 50, Links: "auto", Shape: FailoverDefaults().Shape}
}

// Join repeatedly kills a rank and starts a replacement, which it times from its call of pg.Join to the end of its first step. The other
// ranks keep running steps.
func Join(ctx context.Context, o Options, cfg JoinConfig) (*Result, error) {
	var bad checks
	bad.ranks(cfg.Ranks, 3)
	bad.number("n", cfg.N, 1, maxFlagValue)
	bad.links(cfg.Links)
	bad.shape(cfg.Shape, cfg.Ranks, 2)
	if err := bad.err(); err != nil {
		return nil, err
	}
	res := newResult("join", cfg, "%d ranks, links %s; a replacement, from its call of Join to the end of its first step", cfg.Ranks, cfg.Links)
	c, err := newCrew(ctx, o)
	if err != nil {
		return nil, err
	}
	defer c.close()
	say := progress.On(o.Progress)
	defer say.Clear()
	p := &population{crew: c, res: res, args: rankArgs{Program: "steps", Links: cfg.Links, Size: cfg.Ranks, Shape: cfg.Shape}}
	say.Say("join: starting %d ranks", cfg.Ranks)
	if err := p.startWorld(); err != nil {
		return nil, err
	}
	names := []string{"Join to first step", "Join", "open ep", "first step", "process start to first step"}
	rows := make([]times, len(names))
	for i := range rows {
		rows[i] = newTimes()
	}
	once := func(i int) error {
		v := p.live[i%cfg.Ranks]
		p.expectDeath(v, "its step, by its parent")
		v.kill()
		if err := p.until(waitTimeout, "the victim to exit", func() bool { return v.gone }); err != nil {
			return err
		}
		if _, _, err := p.awaitSurvivors(v); err != nil {
			return err
		}
		begin := time.Now()
		m, err := p.replace(v)
		if err != nil {
			return err
		}
		all := time.Since(begin)
		var joined, opened, step int64
		if _, err := fmt.Sscan(m.entered, &joined, &opened, &step); err != nil {
			return fmt.Errorf("bench: cannot parse the join times of rank %d, %q: %w", m.rank, m.entered, err)
		}
		for i, ns := range []int64{joined + opened + step, joined, opened, step, int64(all)} {
			rows[i].add(ns)
		}
		return nil
	}
	for i := range cfg.N {
		switch err := once(i); {
		case errors.Is(err, errBroken):
			say.Keep("join: %d: VIOLATION: %s", i, res.Violations[len(res.Violations)-1])
			if err := p.restart(); err != nil {
				return nil, err
			}
			if err := p.startWorld(); err != nil {
				return nil, err
			}
		case err != nil:
			return nil, err
		}
		say.Say("join: %d of %d", i+1, cfg.N)
	}
	for i, t := range rows {
		res.Rows = append(res.Rows, t.summary(names[i]))
	}
	res.figure("p99", res.Rows[0].P99)
	return res, nil
}
