package views

import (
	"context"
	"fmt"
	"math/rand/v2"
	"runtime"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/mesh"
)

// Config describes the world to measure.
type Config struct {
	Ranks   int `json:"ranks"`
	PerHost int `json:"ranks_per_host"`
	// Near and Far are a frame's latency within a host and between two hosts, without the time for its bytes.
	Near      time.Duration `json:"near_ns"`
	Far       time.Duration `json:"far_ns"`
	Bandwidth float64       `json:"bandwidth"` // of each host's network, in bytes per second
	// HostUpTo is the largest world in which the death of a host is measured. In a larger one that takes minutes to simulate.
	HostUpTo int `json:"host_up_to"`
	// CPU adds the real CPU time of the agents to the virtual clock. Without it, a seed always gives the same result.
	CPU  bool   `json:"cpu"`
	Seed uint64 `json:"seed"`
}

// Defaults returns latencies of 25 and 50 microseconds, and 10 Gbit/s between hosts. On two busy cores with epoll on both sides, a Unix
// socket took 11 to 18 microseconds and TCP over loopback 14 to 37. A real network adds to that.
func Defaults() Config {
	return Config{Ranks: 64, PerHost: 8, Near: 25 * time.Microsecond, Far: 50 * time.Microsecond, Bandwidth: 1.25e9, HostUpTo: 512, CPU: true, Seed: 1}
}

// Cost is the traffic and CPU time of one process, or of all together.
type Cost struct {
	Sent      int           `json:"sent"` // messages
	Got       int           `json:"got"`
	SentBytes int64         `json:"sent_bytes"`
	GotBytes  int64         `json:"got_bytes"`
	CPU       time.Duration `json:"cpu_ns"`
}

func (p *proc) count(f *device.Frame, sent bool) {
	n, b := 0, int64(len(f.Payload)+128)
	if f.Offset == 0 {
		n = 1
	}
	if sent {
		p.cost.Sent, p.cost.SentBytes = p.cost.Sent+n, p.cost.SentBytes+b
	} else {
		p.cost.Got, p.cost.GotBytes = p.cost.Got+n, p.cost.GotBytes+b
	}
}

// Change is the cost of one membership change, including the messages that follow the new view.
type Change struct {
	What    string        `json:"what"`
	World   int           `json:"world"` // Config.Ranks
	Ranks   int           `json:"ranks"` // the number of members before the change
	Hosts   int           `json:"hosts"`
	Views   int           `json:"views"`   // the number of views that the change needed
	Took    time.Duration `json:"took_ns"` // from the first sign of the death, or the request to join, until the last member had the view
	All     Cost          `json:"all"`
	Busiest Cost          `json:"busiest"` // the process that sent the most
}

// The changes that Measure makes.
const (
	Death       = "a rank dies"
	Join        = "a rank joins"
	Coordinator = "a rank dies, and the coordinator as it decides"
	Host        = "a host dies"
)

// Measure founds a world and makes each change in it in turn, or until ctx ends. A world of fewer than three hosts loses no host.
func Measure(ctx context.Context, cfg Config) ([]Change, error) {
	runtime.LockOSThread() // because CPU time is measured per thread
	defer runtime.UnlockOSThread()
	w := &world{Config: cfg, ctx: ctx, rng: rand.New(rand.NewPCG(cfg.Seed, 3)), wires: map[[2]int]time.Duration{}}
	w.found()
	hosts := (cfg.Ranks + cfg.PerHost - 1) / cfg.PerHost
	last := w.procs[cfg.Ranks-1]
	var cs []Change
	change := func(what string, evidence time.Duration, lost int, do func()) error {
		c := Change{What: what, World: cfg.Ranks, Ranks: len(w.living()), Hosts: hosts}
		from, begin := w.living()[0].view.Epoch, w.now
		for _, p := range w.procs {
			p.cost = Cost{}
		}
		w.count = true
		do()
		want := c.Ranks - lost
		if !w.run(w.now+time.Minute, func() bool {
			news := w.news
			w.news = false
			return news && w.agree(want)
		}) && ctx.Err() == nil {
			return fmt.Errorf("views: %s, of %d: after a minute they do not agree on a view: %s", what, c.Ranks, w.where())
		}
		for _, p := range w.living() {
			c.Took = max(c.Took, p.since-begin-evidence)
		}
		c.Views = int(w.living()[0].view.Epoch - from)
		w.run(w.now+2*heartbeats, nil)
		w.count = false
		if err := ctx.Err(); err != nil {
			return err
		}
		if !w.agree(want) {
			return fmt.Errorf("views: %s, of %d: they go on to another view: %s", what, c.Ranks, w.where())
		}
		for _, p := range w.procs {
			c.All.Sent, c.All.Got, c.All.CPU = c.All.Sent+p.cost.Sent, c.All.Got+p.cost.Got, c.All.CPU+p.cost.CPU
			c.All.SentBytes, c.All.GotBytes = c.All.SentBytes+p.cost.SentBytes, c.All.GotBytes+p.cost.GotBytes
			if p.cost.Sent > c.Busiest.Sent {
				c.Busiest = p.cost
			}
		}
		cs = append(cs, c)
		return nil
	}
	if err := change(Death, seen, 1, last.die); err != nil {
		return cs, err
	}
	if err := change(Join, 0, -1, func() { w.join(last) }); err != nil {
		return cs, err
	}
	if cfg.Ranks > 3 {
		if err := change(Coordinator, seen, 2, func() {
			sent := 0
			w.before = func(p *proc) bool {
				if p.me.Slot != 0 {
					return false
				}
				sent++
				return sent == cfg.Ranks*3/2 // by then it has sent all prepare messages, and half of the accept messages
			}
			w.procs[cfg.Ranks-2].die()
		}); err != nil {
			return cs, err
		}
		w.before = nil
	}
	if hosts > 2 && cfg.Ranks <= cfg.HostUpTo {
		n, victim := 0, w.procs[cfg.PerHost].me.Host // the second host
		for _, p := range w.living() {
			if p.me.Host == victim {
				n++
			}
		}
		if err := change(Host, heartbeats, n, func() {
			for _, p := range w.living() {
				if p.me.Host == victim {
					p.die()
				}
			}
		}); err != nil {
			return cs, err
		}
	}
	return cs, nil
}

func (w *world) found() {
	v := fault.View{Epoch: 1, Size: w.Ranks, Capacity: w.Ranks}
	g := fault.Group{ID: 1, Version: 1}
	for i := range w.Ranks {
		p := w.start(i / w.PerHost)
		p.me.ID = fault.ID{Slot: i, Inc: 1}
		for _, q := range w.procs[:i] {
			w.link(p, q)
		}
		v.Members = append(v.Members, p.me)
		g.Slots.Add(i)
	}
	g.Active = g.Slots
	for _, p := range w.procs {
		p.begin(fault.Config{View: v, Groups: []fault.Group{g}})
	}
	w.run(w.now+heartbeats, nil)
}

func (p *proc) begin(cfg fault.Config) {
	cfg.Self, cfg.HeartbeatLimit = p.me.ID, heartbeats
	p.agent.Start(cfg, nil, func() { p.enter(cfg.View) })
}

// join starts a replacement for a dead process. It repeats its request until it is admitted.
func (w *world) join(old *proc) {
	p := w.start(int(old.me.Host) - 1)
	slot := old.me.Slot
	old.me.Slot = -1
	members := w.living()
	by := members[len(members)-1]
	for _, q := range members {
		w.link(p, q)
	}
	p.agent.Asking(func(_ mesh.Nonce, m fault.Msg) {
		if x, ok := m.(fault.Welcome); ok && p.view.Epoch == 0 {
			p.me.ID = x.Self
			p.entered = x.At
			p.view.Epoch = 1 // marks the process as started
			p.begin(fault.Config{View: x.View, Groups: x.Groups, Change: x.Change, Gained: x.Gained})
		}
	})
	me := p.me
	me.Slot = slot
	epoch := by.view.Epoch
	var ask func()
	ask = func() {
		if p.view.Epoch == 0 {
			p.agent.SendTo(by.agentNonce(), fault.Join{Member: me, Epoch: epoch})
			w.at(w.now+asks, ask)
		}
	}
	ask()
}

func (p *proc) agentNonce() mesh.Nonce { return mesh.Nonce(p.me.Nonce) }

func (w *world) living() (ps []*proc) {
	for _, p := range w.procs {
		if !p.dead && p.view.Epoch > 0 {
			ps = append(ps, p)
		}
	}
	return ps
}

// agree reports whether all live processes have the same view, and that view has exactly these processes.
func (w *world) agree(members int) bool {
	n, epoch := 0, uint64(0)
	for _, p := range w.procs {
		if p.dead {
			continue
		}
		n++
		if epoch == 0 {
			epoch = p.view.Epoch
		}
		if p.view.Epoch != epoch || len(p.view.Members) != members || p.over != nil {
			return false
		}
	}
	return n == members
}

func (w *world) where() string {
	in, over := map[string]int{}, error(nil)
	for _, p := range w.procs {
		if !p.dead {
			in[fmt.Sprintf("epoch %d of %d members", p.view.Epoch, len(p.view.Members))]++
		}
		if p.over != nil {
			over = p.over
		}
	}
	return fmt.Sprintf("%v; over: %v", in, over)
}
