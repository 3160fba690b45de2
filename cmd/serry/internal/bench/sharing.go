package bench

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/pg"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

// SharingConfig holds the flags of serry bench sharing.
type SharingConfig struct {
	Ranks  int           `json:"ranks"`
	Late   time.Duration `json:"late_ns"` // how late one rank is
	Loops  int           `json:"loops"`   // the number of busy loops
	Groups int           `json:"groups"`  // the number of concurrent groups, each with its own goroutine
	Rounds int           `json:"rounds"`
}

// SharingDefaults returns the default flags.
func SharingDefaults() SharingConfig {
	return SharingConfig{Ranks: 2, Late: time.Second, Loops: 2, Groups: 4, Rounds: 5}
}

// Sharing measures the CPU time of a waiting group, and how much busy loops and other groups slow a group down.
func Sharing(ctx context.Context, o Options, cfg SharingConfig) (*Result, error) {
	var bad checks
	bad.ranks(cfg.Ranks, 2)
	bad.that(time.Millisecond <= cfg.Late && cfg.Late <= 20*time.Second, "late", cfg.Late, "a time from 1ms to 20s")
	bad.number("loops", cfg.Loops, 1, 1000)
	bad.number("groups", cfg.Groups, 1, 16)
	bad.number("rounds", cfg.Rounds, 1, 1000)
	if err := bad.err(); err != nil {
		return nil, err
	}
	res := newResult("sharing", cfg, "%d ranks", cfg.Ranks)
	s, err := newStage(ctx, o)
	if err != nil {
		return nil, err
	}
	defer s.close()
	p := progress.On(o.Progress)
	defer p.Clear()
	p.Say("sharing: starting %d ranks", cfg.Ranks)
	t, err := s.serryGo(teamGo, cfg.Ranks, "shm", int64(cfg.Groups)*sharedBytes)
	if err != nil {
		return nil, err
	}
	if err := s.awaitRanks(waitTimeout); err != nil {
		return nil, err
	}
	if t.out != nil {
		return nil, t.out
	}
	for _, part := range []func(context.Context, *team, SharingConfig, *Result) error{waiting, busy, groups} {
		if err := part(ctx, t, cfg, res); err != nil {
			return nil, err
		}
	}
	return res, nil
}

// waiting measures the CPU time that ranks use while they wait for a late one.
func waiting(ctx context.Context, t *team, cfg SharingConfig, res *Result) error {
	answers, err := t.ask(ctx, "late %d", cfg.Late)
	if err != nil {
		return err
	}
	used := time.Duration(0)
	for _, a := range answers {
		ns, err := strconv.ParseInt(a, 10, 64)
		if err != nil {
			return err
		}
		used += time.Duration(ns)
	}
	res.figure(fmt.Sprintf("total CPU time while waiting %v for a late rank", cfg.Late), used)
	return nil
}

// busy times a small all_reduce, alternately alone and while busy loops run.
func busy(ctx context.Context, t *team, cfg SharingConfig, res *Result) error {
	c := Case{Op: opAllReduce, Bytes: 8, DType: "f32", Ranks: cfg.Ranks, Link: "shm"}
	const calls = 1000
	var alone, beside []time.Duration
	for range cfg.Rounds {
		took, _, err := t.turn(ctx, c, loop{sets: 1, warm: warm, calls: calls, apart: true, check: true})
		if err != nil {
			return err
		}
		alone = append(alone, quantile(took, 0.5))
		var stop atomic.Bool
		var loops sync.WaitGroup
		for range cfg.Loops {
			loops.Go(func() {
				for !stop.Load() {
				}
			})
		}
		took, _, err = t.turn(ctx, c, loop{sets: 1, warm: warm, calls: calls, apart: true, check: true})
		stop.Store(true)
		loops.Wait()
		if err != nil {
			return err
		}
		beside = append(beside, quantile(took, 0.5))
	}
	res.figure(fmt.Sprintf("all_reduce of 8 B next to %d busy loops (alone: %s)", cfg.Loops, short(quantile(alone, 0.5))),
		quantile(beside, 0.5))
	return nil
}

// groups times all_reduce calls in several concurrent groups, and the same number of calls in one group.
func groups(ctx context.Context, t *team, cfg SharingConfig, res *Result) error {
	const calls = 50
	took := map[int][]time.Duration{}
	for range cfg.Rounds {
		for _, n := range []int{1, cfg.Groups} {
			answers, err := t.ask(ctx, "groups %d %d", n, calls*cfg.Groups/n)
			if err != nil {
				return err
			}
			all, _, err := t.times(answers, 1)
			if err != nil {
				return err
			}
			took[n] = append(took[n], all[0]/calls)
		}
	}
	one, several := quantile(took[1], 0.5), quantile(took[cfg.Groups], 0.5)
	res.figure(fmt.Sprintf("1 MiB all_reduce in each of %d concurrent groups (the same calls in one group: %s)", cfg.Groups, short(one)), several)
	return nil
}

// sharedBytes is the length of the buffers that are reduced in several groups.
const sharedBytes = 1 << 20

// late runs an all_reduce at which the last rank arrives late by ns, and answers with the CPU time that this process used meanwhile.
func (p *performer) late(ns time.Duration) (string, error) {
	if _, err := p.w.Barrier(p.ctx); err != nil {
		return "", err
	}
	before, err := processorTime()
	if err != nil {
		return "", err
	}
	if p.Rank == p.Size-1 {
		time.Sleep(ns)
	}
	x := []float32{1}
	if _, err := p.w.AllReduce(p.ctx, pg.F32(x), pg.F32(x), pg.Sum); err != nil {
		return "", err
	}
	after, err := processorTime()
	return fmt.Sprintf("used %d", after-before), err
}

func processorTime() (time.Duration, error) {
	var r unix.Rusage
	err := unix.Getrusage(unix.RUSAGE_SELF, &r)
	return time.Duration(r.Utime.Nano() + r.Stime.Nano()), err
}

// groups makes the given number of all_reduce calls in each of n concurrent groups.
func (p *performer) groups(n, calls int) (string, error) {
	for len(p.more) < n {
		g, err := p.w.Sub(p.ctx, nil, pg.Options{})
		if err != nil {
			return "", err
		}
		p.more = append(p.more, g)
	}
	if _, err := p.w.Barrier(p.ctx); err != nil {
		return "", err
	}
	entered := monotonic()
	var eg errgroup.Group
	for i, g := range p.more[:n] {
		b := pg.Buffer{DType: dtype.F32, Data: p.arena[i*sharedBytes:][:sharedBytes]}
		eg.Go(func() error {
			for range calls {
				if _, err := g.AllReduce(p.ctx, b, b, pg.Max); err != nil {
					return err
				}
			}
			return nil
		})
	}
	err := eg.Wait()
	return fmt.Sprintf("times %d %d", entered, monotonic()), err
}
