package pg

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/fault/agent"
	"github.com/serry-project/serry/internal/bug"
	"github.com/serry-project/serry/internal/slots"
	"github.com/serry-project/serry/internal/status/probe"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/rendezvous"
)

// Join makes this process a member of a world. If one runs it takes its rank's place there, at the members' next Boundary;
// if not it founds one with all the other ranks, for which it waits. With Config.Rejoin it does not begin a world, and takes
// the place also from a process that lives. It ends with ctx at the latest.
func Join(ctx context.Context, cfg Config) (*World, error) {
	for over := []byte(nil); ; {
		w, err := join(ctx, cfg, over)
		var e *elsewhere
		if !errors.As(err, &e) {
			return w, err
		}
		over = e.over
		if cfg.Store != nil {
			cfg.Peers = nil // they led to a world that is over
		}
	}
}

// join is one attempt. over is the identity of a world of which nobody is left.
func join(ctx context.Context, cfg Config, over []byte) (*World, error) {
	given := cfg
	wrong := cfg.fill()
	var st rendezvous.Store
	if cfg.Store != nil {
		st = rendezvous.Prefix(cfg.Store, "serry/"+cfg.Name)
	}
	if wrong != nil {
		decline(st, &cfg, wrong)
		return nil, wrong
	}
	w := newWorld(cfg, keptEvents)
	if err := w.count(); err != nil {
		w.end(err)
		decline(st, &cfg, err)
		return nil, &JoinError{cfg.Rank, "", err}
	}
	stop := func() {
		w.end(fmt.Errorf("%w: the join failed", ErrClosed))
		w.unwatch()
	}
	fail := func(what string, err error) (*World, error) {
		stop()
		if w.mesh != nil {
			_ = w.mesh.Close()
		}
		w.endWitness(nil)
		if e := ctx.Err(); e != nil && err == nil {
			err = e
		}
		if u := (*unlike)(nil); errors.As(err, &u) {
			decline(st, &cfg, u)
		}
		return nil, &JoinError{cfg.Rank, what, err}
	}
	id, addrs, founds, err := w.identify(ctx, st, over)
	if err != nil {
		return fail("rendezvous", err)
	}
	differs := w.cfg.agree(&id, !founds, &given)
	w.cfg.Capacity = id.capacity
	if differs != nil && (founds || cfg.Rejoin) { // otherwise it counts only if a member lives
		return fail("rendezvous", differs)
	}
	if err := w.cfg.fits(); err != nil {
		stop()
		decline(st, &cfg, err)
		return nil, err
	}
	if w.cfg.Witness != "" {
		if w.witness, err = w.openWitness(id.world); err != nil {
			return fail("", err)
		}
		w.vote = agent.VoteOf(w.witness)
	}
	sizes := arenaSizesOf(&w.cfg)
	w.mesh, err = mesh.Open(ctx, mesh.Config{
		World: id.world, Key: id.key[:], Name: fmt.Sprintf("rank %d", cfg.Rank), Links: cfg.Links, Arena: sizes.groups + sizes.heap,
		Endpoint: cfg.Endpoint, Listen: w.cfg.Listen, Via: cfg.Via, SocketDir: cfg.SocketDir, HeartbeatEvery: cfg.HeartbeatEvery, HeartbeatLimit: cfg.HeartbeatLimit,
		NoChecksum: cfg.NoChecksum, Streams: cfg.Streams, ZeroCopy: cfg.ZeroCopy, CMA: cfg.CMA, NoAffinity: cfg.NoSpread, Wrap: cfg.Wrap, Log: cfg.Log,
		Data:    func(p *mesh.Peer, f *device.Frame) { w.agent.Gate().Frame(p, f) },
		Latency: func() time.Duration { return w.latency(ctx, st) },
		Status:  func() []byte { return probe.Answer(id.world) },
	})
	if err != nil {
		return fail("opening shared memory and listeners", err)
	}
	if w.arena, err = collectives.NewArena(w.mesh.Arena()[:sizes.groups], w.mesh.Reserve, w.cfg.shape()); err != nil {
		return fail("shared memory", err)
	}
	w.arena.Heap = collectives.NewHeap(w.mesh.Arena(), int(sizes.groups), w.mesh.ReserveAt)
	w.arena.Pages, w.arena.Uncapped = meshPages{w.mesh}, cfg.ArenaBytes == 0
	w.arena.Heap.Keep(int(sizes.kept), meshPages{w.mesh})
	w.arena.AlwaysLend, w.arena.NeverLend = cfg.CMA == "always", cfg.CMA == "off"
	w.arena.Locals = w.mesh.Arenas
	w.ground = machine{w.mesh}
	w.show = probe.NewShow(w.mesh.Shown(), w.mesh.Now())
	w.agent = agent.New(w.mesh, worldHost{w}, cfg.Log)
	if cfg.Tape != nil {
		w.agent.Record(cfg.Tape)
	}
	if err := w.mesh.Start(watched{w.agent.Handler(), w.watch.counters}); err != nil {
		return fail("starting", err)
	}
	own := st
	if st != nil {
		own = id.in(st)
	}
	done := w.nag(ctx, own, id.size, founds)
	defer done()
	w.identity, w.yields = id, !cfg.Rejoin
	if founds {
		err = w.found(ctx, st, own)
	} else if err = w.rejoin(ctx, own, addrs, differs); errors.Is(err, ErrAllGone) {
		err = w.after(ctx, st, err)
	}
	if err == nil {
		err = w.overErr() // evicted already, say
	}
	if err != nil {
		return fail("", err)
	}
	w.keep()
	w.log.Info("joined", "rank", w.slot, "at", seenAs(&fault.Member{Addr: w.mesh.Addr()}).TCP, "incarnation", w.inc, "size", w.Size(), "capacity", id.capacity, "epoch", w.Epoch(), "links", w.describe(), "host", host.Topology().String())
	return w, nil
}

// latency is half of the shortest of a few round trips to a rendezvous on the network; 0 if there is none.
func (w *World) latency(ctx context.Context, st rendezvous.Store) (least time.Duration) {
	if st == nil || w.cfg.Via == "" || len(w.cfg.Peers) > 0 { // with Peers it may be gone
		return 0
	}
	for i, begin := 0, time.Now(); i < 8 && (i < 2 || time.Since(begin) < 2*time.Millisecond); i++ {
		at := time.Now()
		if _, err := peek(ctx, st, declinedKey); err != nil {
			break
		}
		if d := time.Since(at) / 2; i == 0 || d < least {
			least = d
		}
	}
	return least
}

func newWorld(cfg Config, news int) *World {
	life, end := context.WithCancel(context.Background())
	return &World{
		life: life, endLife: end,
		cfg: cfg, slot: cfg.Rank, log: cfg.Log, groups: map[uint64]*Group{}, born: map[uint64]uint64{}, members: map[fault.ID]Peer{},
		left: make(chan struct{}), isOver: make(chan struct{}), events: events{ch: make(chan Event, news)},
	}
}

// nagEvery is how often a Join that takes long says what it waits for.
const nagEvery = 5 * time.Second

// nag warns as long as the Join is not done.
func (w *World) nag(ctx context.Context, st rendezvous.Store, size int, founds bool) (done func()) {
	ctx, cancel := context.WithCancel(ctx)
	begin, gone := time.Now(), make(chan struct{})
	go func() {
		defer bug.Caught()
		defer close(gone)
		t := time.NewTicker(nagEvery)
		defer t.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-t.C:
			}
			after := time.Since(begin).Round(time.Second)
			if !founds {
				w.log.Warn("waiting to be admitted; check that the members are running and call Boundary. If a lost host keeps them from continuing, start all ranks with "+newRunID, "after", after)
			} else if missing := w.absent(ctx, st, size); ctx.Err() != nil {
				return
			} else if len(missing) > 1 || missing[0] != w.slot {
				w.log.Warn(fmt.Sprintf("waiting for %s to join (%v elapsed)", slots.Ranks(missing), after), "missing_ranks", missing)
			} else {
				w.log.Warn("all ranks have registered, but are not connected to each other yet; check the firewall and SERRY_SOCKET_IFNAME", "after", after)
			}
		}
	}()
	return func() { cancel(); <-gone } // nobody uses the store after the Join
}

func (w *World) describe() string {
	var s []string
	for _, p := range w.mesh.Status() {
		if p.Link == "shm" {
			p.Why += ", single copy: " + p.SingleCopy
		}
		s = append(s, fmt.Sprintf("%s: %s (%s)", p.Name, p.Link, p.Why))
	}
	return strings.Join(s, "; ")
}
func worldGroup(v fault.View) fault.Group {
	g := fault.Group{ID: worldID, Version: 1}
	for i := range v.Capacity {
		g.Slots.Add(i)
	}
	for _, m := range v.Members {
		g.Active.Add(m.Slot)
	}
	return g
}

// absent lists the ranks that have not come, for the error.
func (w *World) absent(ctx context.Context, st rendezvous.Store, size int) (r []int) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	for i := range size {
		if b, err := peek(ctx, st, rankKey(i)); err == nil && b == nil {
			r = append(r, i)
		}
	}
	if len(r) == 0 {
		r = []int{w.slot}
	}
	return r
}

func memberOf(slot int, addr []byte) (m fault.Member, err error) {
	a, err := mesh.ParseAddr(addr)
	if err != nil {
		return m, err
	}
	h, err := mesh.HostOf(addr)
	return fault.Member{ID: fault.ID{Slot: slot}, Nonce: fault.Nonce(a.Nonce), Host: h, Addr: addr}, err
}

// share gets the shared words of this host: those that it has, or new ones made by the lowest of those who need some.
func (w *World) share(ctx context.Context, ms []fault.Member) error {
	if w.cfg.Links == "tcp" {
		w.words = make([]byte, collectives.WordsBytes)
		return nil
	}
	// Of this host are those whose memory we share, whatever their addresses say: others would wait for words in vain.
	near := func(m fault.Member) *mesh.Peer {
		if p := w.mesh.Peer(mesh.Nonce(m.Nonce)); p != nil && p.Arena() != nil && !p.Dead() {
			return p
		}
		return nil
	}
	for start := time.Now(); ; {
		lowest, waiting := true, time.Since(start) < 2*time.Second
		for _, m := range ms {
			switch p := near(m); {
			case p == nil:
			case p.HasWords(): // It passes them on. If that fails, some of our own do: then we share no memory with it.
				lowest = lowest && !waiting
			default:
				lowest = lowest && m.Slot > w.slot
			}
		}
		// Who has words has passed them on in the handshake: if there are none now, nobody has any.
		some, cancel := context.WithTimeout(ctx, time.Millisecond)
		b, err := w.mesh.Words(some)
		cancel()
		switch {
		case err == nil:
			w.words = b
			// What the others have decides with whom we share memory, so it must not change any more.
			if slices.ContainsFunc(ms, func(m fault.Member) bool { p := near(m); return p != nil && !p.HasWords() }) {
				time.Sleep(100 * time.Microsecond)
				if ctx.Err() == nil {
					continue
				}
				return fmt.Errorf("waiting for all ranks of this host to map its control block: %w", ctx.Err())
			}
			return nil
		case ctx.Err() != nil:
			return err
		case lowest:
			_ = w.mesh.MakeWords() // fails if some come at the same moment
		}
	}
}

// begin makes the groups and starts the machine, on the loop. entry is how a newcomer came in.
func (w *World) begin(ctx context.Context, view fault.View, groups []fault.Group, opts map[uint64]groupOptions, entry fault.Welcome) error {
	var shapes []collectives.Shape
	for _, fg := range groups {
		if x, ok := opts[fg.ID]; ok && !x.untold {
			shapes = append(shapes, x.opts.shape(fg.Slots.Len()))
		} else if fg.ID == worldID {
			shapes = append(shapes, w.cfg.shape())
		}
	}
	w.arena.Prepare(shapes...) // here, not on the loop: it takes its time
	var err error
	made := make(chan struct{})
	w.mu.Lock()
	w.learn(&view)
	w.view = view
	w.remember()
	w.mu.Unlock()
	w.showView(&view, entry.Change.Why)
	w.agent.Start(fault.Config{
		Self: fault.ID{Slot: w.slot, Inc: w.inc}, View: view, Groups: groups, HeartbeatLimit: w.cfg.HeartbeatLimit,
		Change: entry.Change, Gained: entry.Gained, Attach: entry.Attach,
	}, w.vote, func() {
		defer close(made)
		for _, fg := range groups {
			x, ok := opts[fg.ID]
			if x.untold {
				if w.lacks(fg.ID) {
					w.agent.Post(fault.Abort{Group: fg.ID, Reason: "every member that could describe the group to a joining rank has died"})
				}
				continue
			}
			if !ok && fg.ID != worldID { // the members have closed it
				w.agent.Post(fault.Dropped{Group: fg.ID})
				continue
			}
			if !ok {
				x.opts = w.cfg.Options
			}
			if err = w.add(fg, x, &view); err != nil {
				break
			}
		}
	})
	w.ground.Await(ctx, 0, made)
	if isClosed(made) {
		return err
	}
	return ctx.Err()
}

// add makes one of the groups that this process starts with.
func (w *World) add(fg fault.Group, x groupOptions, view *fault.View) error {
	slots := fg.Slots.Slots()
	w.mu.Lock()
	defer w.mu.Unlock()
	g, err := newGroup(w, fg.ID, slots, x.opts, fg.Version, fg.Cut, w.membersOf(slots, view))
	if err != nil {
		return err
	}
	g.use = x.use
	g.size.Store(int64(view.Size))
	for _, e := range x.losses {
		for _, s := range e.Slots {
			if r := slices.Index(slots, s); r >= 0 {
				e.Lost = append(e.Lost, r)
			}
		}
	}
	if g.pending = x.losses; len(g.pending) > 0 && x.opts.KeepMessages {
		at := *g.p2p.at.Load()
		at.losses = slices.Clone(g.pending)
		g.p2p.at.Store(&at)
	} else if len(g.pending) > 0 { // the others' sends and receives fail until it is returned: so do ours
		g.p2p.at.Store(&p2pPlace{epoch: g.pending[0].Epoch - 1, err: g.pending[0]})
	}
	if fg.ID == worldID {
		w.Group = g
	}
	w.enlist(g, x.born)
	w.route(g)
	return nil
}

// find is the peer with that nonce, nil if there is none. It counts from when its handshake is done here: the newcomer
// takes itself for linked then, and a view with it may come before our loop has got the connection.
func (w *World) find(n fault.Nonce) Peer { return w.ground.Peer(mesh.Nonce(n)) }

// Close ends this process's membership without a word to the others: to them it is lost. Leave is the polite way. Collective
// operations have let go of their buffers then, unless a Fill or Take does not return: Work.Done tells.
func (w *World) Close() error {
	w.end(fmt.Errorf("%w: the world", ErrClosed))
	w.kept.Wait()
	for _, g := range w.Groups() {
		g.stop()
	}
	w.unwatch()
	if w.mesh == nil {
		return nil
	}
	for _, g := range w.Groups() {
		if err := g.letGo(context.Background(), nil); err != nil {
			w.log.Warn("closing", "error", err)
		}
	}
	defer w.endWitness(nil)
	return w.mesh.Close()
}
