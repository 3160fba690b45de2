package chaos

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/testing/harness"

	_ "github.com/serry-project/serry/witness/etcd" // for the ranks
)

// Two hosts have two ranks each: the lower half and the upper one.
var lower, upper = []int{0, 1}, []int{2, 3}

// halving is one way to separate the two halves, and its required outcome.
type halving struct {
	name    string
	witness bool
	cut     func(a, b *harness.Host, down bool) error // cuts or restores the network; if it is nil, the lower half is killed instead
	on      []int                                     // the half that must continue; nil means either
	nobody  bool                                      // neither half may continue
}

var halvings = []halving{
	{name: "cut in half", cut: apart, on: lower},
	{name: "lower half lost", nobody: true},
	{name: "with a witness: lower half lost", witness: true, on: upper},
	{name: "with a witness: cut in half", witness: true, cut: apart},
	{name: "with a witness: lower half cut off from it too", witness: true, on: upper,
		cut: func(a, _ *harness.Host, down bool) error { return a.Cut(down) }},
}

// apart cuts or restores the path between two hosts. Both still reach the other hosts.
func apart(a, b *harness.Host, down bool) error {
	if err := a.CutTo(b, down); err != nil {
		return err
	}
	return b.CutTo(a, down)
}

// etcd starts an etcd server on a host, to serve as the witness. It runs until stop is called.
func (r *runner) etcd(host *harness.Host) (url string, stop func(), err error) {
	dir, err := os.MkdirTemp("", "serry-etcd-")
	if err != nil {
		return "", nil, err
	}
	ctx, cancel := context.WithTimeout(r.ctx, setupLimit)
	defer cancel()
	members, err := harness.StartEtcd(ctx, host, dir, 1)
	if err != nil {
		_ = os.RemoveAll(dir)
		return "", nil, err
	}
	return harness.EtcdURL(members), func() {
		members[0].Kill()
		_ = os.RemoveAll(dir)
	}, nil
}

// halves cuts two hosts of two ranks from each other, or kills the one with the lowest rank, without a witness and with one.
func halves(r *runner, n int) error {
	url, stop, err := r.etcd(r.net.Hosts[2])
	if err != nil {
		r.res.Skipped = fmt.Sprintf("the cases with a witness: %v", err)
	} else {
		defer stop()
	}
	for i, h := range halvings {
		times := (n + len(halvings) - 1 - i) / len(halvings)
		if times == 0 || h.witness && url == "" {
			continue
		}
		r.edit = func(a *RankArgs) {
			a.Life = time.Minute
			if h.witness {
				a.Witness = url
			}
		}
		var x reached
		on, advised := 0, 0
		if err := r.runWorlds(times, 1, func(int) error {
			went, why, err := r.halve(&h)
			if went {
				on++
			}
			if strings.Contains(why, "SERRY_WITNESS") {
				advised++
				if advised == 1 {
					r.res.note("%s: %s", h.name, why)
				}
			}
			return err
		}, func(run *history.Run) {
			x.add(run)
			for p := range run.Procs {
				if t := resumed(run, p); run.Procs[p].Killed != 0 && t > 0 {
					x.on = append(x.on, t)
				}
			}
		}); err != nil {
			return err
		}
		if !h.nobody {
			r.res.atLeast(h.name+": runs in which one half continued", float64(times), float64(on), "")
			r.res.atMost(h.name+": longest time until it continued", 1500, millis(x.on).Max, "ms")
		}
		if h.nobody || h.cut != nil {
			r.res.atMost(h.name+": longest time until the other half got ErrNoQuorum", 1500, millis(x.out).Max, "ms")
		}
		if !h.witness {
			r.res.atLeast(h.name+": errors that said what to do", float64(times), float64(advised), "")
		}
	}
	return nil
}

// halve runs one trial. It reports whether one half has continued, and returns the error that the other half got.
func (r *runner) halve(h *halving) (on bool, why string, err error) {
	marks := r.marks()
	for rank, m := range r.w.Live {
		switch {
		case slices.Contains(h.on, rank):
		case h.cut != nil:
			r.w.Record(m, history.Cut, true)
			r.w.Record(m, history.Minority, false)
		case slices.Contains(lower, rank):
			r.w.Kill(m)
		default:
			r.w.Record(m, history.Minority, false)
		}
	}
	if h.cut != nil {
		a, b := r.net.Hosts[0], r.net.Hosts[1]
		defer func() { _ = h.cut(a, b, false) }() // the next world uses the same hosts
		if err := h.cut(a, b, true); err != nil {
			return false, "", err
		}
	}
	out := r.ended(lower, upper)
	if h.nobody {
		out = r.ended(upper)
	}
	if out == nil {
		return false, "", r.broken("P5", "%s: neither half stopped", h.name)
	}
	r.res.fault(h.name, out...)
	// Once a rank has ended, its neighbour no longer sees an even split. So only the first to give up is sure to advise a witness.
	for _, rank := range out {
		for _, line := range r.w.Live[rank].Lines() {
			if s, ok := strings.CutPrefix(line, "over "); ok && !strings.Contains(why, "SERRY_WITNESS") {
				why = s
			}
		}
	}
	if h.nobody {
		return false, why, nil
	}
	if slices.Equal(out, h.on) {
		return false, why, r.broken("P7", "%s: ranks %v did not continue: %s", h.name, out, why)
	}
	if err := r.survive(marks, h.name, out...); err != nil {
		return false, why, err
	}
	if h.cut != nil {
		if err := h.cut(r.net.Hosts[0], r.net.Hosts[1], false); err != nil {
			return true, why, err
		}
	}
	return true, why, r.replace(out...)
}

// ended waits until all ranks of one of the sets have exited, and returns that set. It returns nil after a timeout.
func (r *runner) ended(sets ...[]int) []int {
	for until := time.Now().Add(hangLimit); time.Now().Before(until) && r.ctx.Err() == nil; time.Sleep(5 * time.Millisecond) {
		for _, s := range sets {
			if !slices.ContainsFunc(s, func(rank int) bool { return !r.w.Live[rank].Ended() }) {
				return s
			}
		}
	}
	return nil
}
