package pg

import (
	"cmp"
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
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/cluster/joinreport"
	"github.com/serry-project/serry/internal/cluster/scheduler"
	"github.com/serry-project/serry/internal/observe/exits"
	"github.com/serry-project/serry/internal/observe/status/probe"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/pg/internal/experts"
	"github.com/serry-project/serry/pg/internal/telemetry"
	"github.com/serry-project/serry/rendezvous"
	"github.com/serry-project/serry/witness"
)

// Join makes this process a member of a world. If the world is running, the process is admitted at the members' next Boundary. Otherwise it
// waits for all other ranks, and founds the world with them. With Config.Rejoin it never founds a world, and replaces even a live member of
// its rank. Join fails when ctx ends. A replacement first loads its experts, if Config.LoadExperts is set.
//
// If a Slurm step or an Open MPI job has all the ranks of a world, Join fails instead of mixing them with those of another such job.
//
// torchrun restarts all workers together and keeps its store, so a worker may find the world of an earlier round there. A world starts only
// with every rank. If one has started without this worker and its members do not answer, it must be such an old world, and the worker
// replaces it. `serry run` restarts single ranks instead, and turns this rule off with SERRY_LAUNCHED.
func Join(ctx context.Context, cfg Config) (*World, error) {
	joinreport.Write(joinreport.Joining)
	pre := &preload{loaded: experts.Share{}}
	for over := []byte(nil); ; {
		w, err := join(ctx, cfg, over, pre)
		if errors.Is(err, errMustLoad) {
			err = pre.load(&cfg)
			if err == nil {
				continue
			}
		}
		e, again := errors.AsType[*bootstrap.Restart](err)
		if !again {
			joinreport.Write(joinOutcome(err))
			if err == nil {
				w.proc.reported.Store(true)
			}
			return w, err
		}
		over = e.Over
		if cfg.Store != nil {
			cfg.Peers = nil // the invitations belong to a world that has ended
		}
	}
}

// joinOutcome is what the launcher is told about the result of a Join.
func joinOutcome(err error) joinreport.State {
	switch {
	case err == nil:
		return joinreport.Joined
	case errors.Is(err, ErrAllGone):
		return joinreport.WorldEnded
	case errors.Is(err, ErrNoQuorum):
		return joinreport.NoQuorum
	}
	return joinreport.Failed
}

// join is one attempt of Join. over identifies a world whose members are known to be gone, or is nil.
func join(ctx context.Context, cfg Config, over []byte, pre *preload) (*World, error) {
	if cfg.LoadExperts != nil {
		var cancel context.CancelFunc
		ctx, cancel = postpone(ctx, pre.spent)
		defer cancel()
	}
	sizes := cfg.launchedRange()
	cfg.Capacity = cmp.Or(cfg.Capacity, sizes.Max)
	given := cfg
	wrong := cfg.setDefaults()
	if _, err := keyfile.OpenSecret("", given.Log); err != nil && wrong == nil {
		wrong = &JoinError{cfg.Rank, "", err}
	}
	keyfile.WarnOfPlainText(given.Log)
	finder := bootstrap.NewFinder(bootstrap.Config{
		Rank: cfg.Rank, Size: cfg.Size, Capacity: cfg.Capacity, Name: cfg.Name, Rejoin: cfg.Rejoin, Store: cfg.Store, Peers: cfg.Peers,
		Witness: cfg.Witness, Terms: cfg.terms(), Task: scheduler.TaskOf(knob.Getenv, cfg.Rank, cfg.Size), Log: cfg.Log,
		Launched: sizes,
	})
	if wrong != nil {
		declineJoin(finder, &cfg, wrong)
		return nil, wrong
	}
	w := newWorld(cfg, keptEvents)
	w.proc.leastAfterDrain = max(cfg.MinSize, sizes.Min)
	if err := w.proc.obs.startMetrics(&cfg, w.proc.life.ended()); err != nil {
		w.proc.end(err)
		declineJoin(finder, &cfg, err)
		return nil, &JoinError{cfg.Rank, "", err}
	}
	stop := func() {
		w.proc.end(fmt.Errorf("%w: the join failed", ErrClosed))
		w.proc.obs.close()
	}
	fail := func(what string, err error) (*World, error) {
		stop()
		if w.proc.mesh != nil {
			_ = w.proc.mesh.Close()
		}
		w.endWitness(nil)
		if m, ok := errors.AsType[*bootstrap.Mismatch](err); ok {
			declineJoin(finder, &cfg, m)
		} else if _, ok := errors.AsType[peernet.InterfaceError](err); ok {
			declineJoin(finder, &cfg, &JoinError{cfg.Rank, "", err})
		}
		return nil, &JoinError{cfg.Rank, what, err}
	}
	t, err := finder.Find(ctx, over)
	if err != nil {
		return fail("rendezvous", err)
	}
	differs := t.Foreign
	if differs == nil {
		differs = w.proc.cfg.reconcile(&t.Identity, !t.Founds, &given)
	}
	w.proc.identity, w.proc.cfg.Capacity = t.Identity, t.Capacity
	// other processes fail only if they find a live member, since they may otherwise found a new world with their own settings
	if differs != nil && (t.Founds || cfg.Rejoin) {
		return fail("rendezvous", differs)
	}
	if err := w.proc.cfg.fits(); err != nil {
		stop()
		declineJoin(finder, &cfg, err)
		return nil, err
	}
	if w.proc.cfg.Witness != "" {
		w.witness, err = bootstrap.OpenWitness(w.proc.cfg.Witness, t.World, w.proc.log)
		if err != nil {
			return fail("", err)
		}
		w.vote = agent.VoteOf(w.witness)
	}
	if what, err := w.open(ctx, finder, t); err != nil {
		return fail(what, err)
	}
	defer t.Warn(ctx, cfg.Rank, w.proc.log)()
	if t.Founds {
		err = w.found(ctx, t)
	} else {
		err = w.rejoin(ctx, t, differs, pre)
		if errors.Is(err, ErrAllGone) {
			err = finder.After(ctx, t, err)
		}
	}
	if err == nil {
		err = w.proc.overErr() // this process may have been evicted already
	}
	if err != nil {
		return fail("", err)
	}
	if err := pre.checkAfterAdmission(ctx, w); err != nil {
		return nil, err
	}
	finder.Joined()
	w.keepRegistered()
	w.proc.log.Info("joined", "rank", w.proc.rank, "at", telemetry.Member(&fault.Member{Addr: w.proc.mesh.Addr()}).TCP, "incarnation", w.proc.inc, "size", w.Size(), "capacity", t.Capacity, "epoch", w.views.epoch(), "links", w.describeLinks(), "host", host.Topology().String())
	return w, nil
}

// open makes the mesh, the arena and the agent, and starts the loop. what names the step that failed.
func (w *World) open(ctx context.Context, finder *bootstrap.Finder, t *bootstrap.Target) (what string, err error) {
	defer bootstrap.WarnOf(ctx, w.proc.log, "still opening shared memory, listeners and RDMA ports; run serry doctor on this host")()
	cfg, sizes := &w.proc.cfg, arenaSizesOf(&w.proc.cfg)
	if cfg.Endpoint == nil {
		cfg.Listen = t.ListenAddress(ctx, cfg.Listen, cfg.Via)
	}
	mc := mesh.Config{
		World: t.World, Keys: t.Keys, Name: fmt.Sprintf("rank %d", cfg.Rank), Links: cfg.Links, Arena: sizes.groups + sizes.heap,
		Endpoint: cfg.Endpoint, Listen: cfg.Listen, Via: cfg.Via, SocketDir: cfg.SocketDir, HeartbeatEvery: cfg.HeartbeatEvery, HeartbeatLimit: cfg.HeartbeatLimit,
		NoChecksum: cfg.NoChecksum, Streams: cfg.Streams, ZeroCopy: cfg.ZeroCopy, CMA: cfg.CMA, NoAffinity: cfg.NoSpread, Wrap: cfg.Wrap, Log: cfg.Log,
		Data:   func(p *mesh.Peer, f *device.Frame) { w.proc.agent.Gate().Frame(p, f) },
		Status: func() []byte { return probe.Answer(t.World) },
		Query:  w.answerQuery,
	}
	if cfg.Via != "" { // the rendezvous is on the network
		mc.Latency = func() time.Duration { return finder.Latency(ctx) }
	}
	w.proc.mesh, err = mesh.Open(ctx, mc)
	if err != nil {
		return "opening shared memory and listeners", err
	}
	w.arena, err = collectives.NewArena(w.proc.mesh.Arena()[:sizes.groups], w.proc.mesh.Reserve, cfg.shape())
	if err != nil {
		return "shared memory", err
	}
	w.arena.Heap = collectives.NewHeap(w.proc.mesh.Arena(), int(sizes.groups), w.proc.mesh.ReserveAt)
	w.arena.Pages, w.arena.Uncapped = meshPages{w.proc.mesh}, cfg.ArenaBytes == 0
	w.arena.Heap.Keep(int(sizes.kept), meshPages{w.proc.mesh})
	w.arena.AlwaysLend, w.arena.NeverLend = cfg.CMA == "always", cfg.CMA == "off"
	w.arena.Registered = w.proc.mesh.Registered()
	w.arena.Locals = w.proc.mesh.Arenas
	w.proc.ground = realGround{w.proc.mesh}
	send := w.sendReport
	report := func() { w.proc.agent.Do(send) }
	w.proc.obs.card = telemetry.NewCard(w.proc.mesh, t.World, t.Key, w.Invite(), &w.proc.waits.total, report)
	w.proc.obs.launcher = exits.NewClient(w.proc.mesh, t.World, t.Key, w.proc.log)
	w.proc.agent = agent.New(w.proc.mesh, worldHost{w}, cfg.Log)
	w.proc.obs.unwatchKey = t.WatchKey(func() { w.proc.agent.Do(w.proc.obs.showKey) })
	if cfg.Tape != nil {
		w.proc.agent.Record(cfg.Tape)
	}
	return "starting", w.proc.mesh.Start(w.proc.obs.card.Watch(w.proc.obs.metrics.Watch(w.proc.agent.Handler()), w.proc.agent.QuorumWait))
}

// found founds the world with the other initial ranks.
func (w *World) found(ctx context.Context, t *bootstrap.Target) error {
	f := bootstrap.Founder{Target: t, Links: w.proc.mesh, Rank: w.proc.rank, Rejoin: w.proc.cfg.Rejoin, Timeout: w.proc.cfg.Options.Timeout, Log: w.proc.log}
	f.HeartbeatLimit = w.proc.cfg.HeartbeatLimit
	if w.proc.cfg.Endpoint != nil {
		f.Pinned = "the shared endpoint was opened at " + w.proc.cfg.Endpoint.Addr()
	} else if w.proc.cfg.Listen != "" {
		f.Pinned = fmt.Sprintf("the interface or address is set to %q", w.proc.cfg.Listen)
	}
	w.proc.obs.card.Founding(t.Size)
	ms, err := f.Gather(ctx)
	if err == nil {
		err = w.shareControlWords(ctx, ms)
	}
	if err != nil {
		return err
	}
	w.proc.inc, w.proc.cfg.Options.Timeout = 1, f.Timeout
	view := fault.View{Epoch: 1, Size: t.Size, Capacity: t.Capacity, Members: ms}
	return w.startMember(ctx, view, []fault.Group{worldGroup(view)}, nil, fault.Welcome{})
}

// shareControlWords maps the control words of this host.
func (w *World) shareControlWords(ctx context.Context, ms []fault.Member) (err error) {
	if err := checkRDMA(ms); err != nil {
		return err
	}
	if w.proc.cfg.Links == "tcp" || w.proc.cfg.Links == "rdma" {
		w.words = make([]byte, collectives.WordsBytes)
		return nil
	}
	w.words, err = bootstrap.ShareWords(ctx, w.proc.mesh, w.proc.rank, ms)
	return err
}

// declineJoin tells the launcher and the other founders why this process cannot join.
func declineJoin(finder *bootstrap.Finder, c *Config, why error) {
	tellLauncher(c, why)
	if j, ok := errors.AsType[*JoinError](why); !ok {
		finder.Decline(why.Error())
	} else if j.What != "" {
		finder.Decline(j.What)
	} else {
		finder.Decline(errs.Bare(j.Err))
	}
}

// keepRegistered keeps this member's address registered at the rendezvous until the membership ends.
func (w *World) keepRegistered() {
	if w.proc.cfg.Keep == nil {
		return
	}
	w.registration.Go(func() {
		defer bug.Caught()
		defer w.proc.guard()
		w.proc.cfg.Keep(w.proc.life.context(), func(ctx context.Context, st rendezvous.Store) error {
			err := errors.Join(rendezvous.NotInVain(ctx, st, w.proc.rank), bootstrap.Register(ctx, st, &w.proc.identity, w.proc.rank, w.proc.mesh.Addr(), w.proc.log))
			if err != nil && ctx.Err() == nil {
				w.proc.log.Info("cannot register this rank's address at the rendezvous", "err", err)
			}
			return err
		})
	})
}

// Invite returns an invitation for the Config.Peers of a joiner without a Store. It contains this member's address and the world's key.
// If SERRY_SECRET is set, the joiner needs that too, since an invitation does not contain it.
func (w *World) Invite() string { return w.proc.identity.Invite(w.proc.mesh.Addr()) }

func (w *World) describeLinks() string {
	var s []string
	for _, p := range w.proc.mesh.Status() {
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

// startMember creates the initial groups and starts the membership protocol, both on the event loop. opts and entry are empty for a
// founder.
func (w *World) startMember(ctx context.Context, view fault.View, groups []fault.Group, opts map[uint64]groupRecord, entry fault.Welcome) error {
	var shapes []collectives.Shape
	for _, fg := range groups {
		if x, ok := opts[fg.ID]; ok && !x.unknown {
			shapes = append(shapes, x.opts.shape(fg.Slots.Len()))
		} else if fg.ID == worldID {
			shapes = append(shapes, w.proc.cfg.shape())
		}
	}
	w.arena.Prepare(shapes...) // committing memory is too slow for the event loop, so do it here
	var err error
	made := make(chan struct{})
	w.mu.Lock()
	w.peers.add(&view)
	w.views.init(view)
	w.proc.startRecorder()
	w.proc.obs.metrics.Joined(w.snapshot)
	w.mu.Unlock()
	w.proc.obs.showView(w.proc.id(), &fault.Install{View: view, Why: entry.Change.Why})
	stateless, _ := knob.Stateless.Get()
	w.proc.agent.Start(fault.Config{
		Self: w.proc.id(), View: view, Groups: groups, HeartbeatLimit: w.proc.cfg.HeartbeatLimit, QuorumTimeout: w.proc.cfg.QuorumTimeout,
		Change: entry.Change, Gained: entry.Gained, Attach: entry.Attach, Stateless: stateless,
	}, w.vote, func() {
		defer close(made)
		for _, fg := range groups {
			x, ok := opts[fg.ID]
			if x.unknown {
				if w.router.markMissing(fg.ID) {
					w.proc.agent.Post(fault.Abort{Group: fg.ID, Reason: "every member that could describe the group to a joining rank has died"})
				}
				continue
			}
			if !ok && fg.ID != worldID { // no member has described this group, so the members have closed it
				w.proc.agent.Post(fault.Dropped{Group: fg.ID})
				continue
			}
			if !ok {
				x.opts = w.proc.cfg.Options
			}
			err = w.addInitialGroup(fg, x, &view)
			if err != nil {
				break
			}
		}
	})
	w.proc.ground.Await(ctx, 0, made)
	if isClosed(made) {
		return err
	}
	return ctx.Err()
}

// addInitialGroup creates one of the groups that this process starts with.
func (w *World) addInitialGroup(fg fault.Group, x groupRecord, view *fault.View) error {
	ranks := fg.Slots.Slots()
	w.mu.Lock()
	defer w.mu.Unlock()
	g, err := newGroup(w, fg.ID, ranks, x.opts, fg.Version, fg.Cut, w.peers.membersOf(ranks, view, fg.Absent))
	if err != nil {
		return err
	}
	g.nameUse, g.quitting.absent, g.forEP.inherited = x.use, fg.Absent, x.state
	g.forEP.experts.Store(&x.experts)
	if x.hosts != nil {
		g.forEP.hosts.Store(&x.hosts)
	}
	g.forEP.noteHosts(g.worldRanks, view)
	g.size.Store(int64(view.Size))
	if e := x.loss; e != nil {
		for _, s := range e.Slots {
			if r := slices.Index(ranks, s); r >= 0 {
				e.Lost = append(e.Lost, r)
			}
		}
		g.driver.pipe.losses.inherit(e)
		g.messages.inherit(e)
	}
	if fg.ID == worldID {
		w.Group = g
	}
	w.groups.add(g, x.createdAt)
	w.router.add(g)
	return nil
}

// Close ends this process's membership without telling the others, which see a lost rank. Use Leave for an orderly exit. When Close
// returns, collective operations no longer use their buffers, unless a Fill or Take callback is blocked. Work.Done tells whether one
// still does.
func (w *World) Close() error {
	w.proc.end(fmt.Errorf("%w: the world", ErrClosed))
	w.registration.Wait()
	for _, g := range w.Groups() {
		g.stop()
	}
	w.proc.obs.close()
	if w.proc.mesh == nil {
		return nil
	}
	for _, g := range w.Groups() {
		if err := g.driver.releaseBuffers(context.Background(), nil); err != nil {
			w.proc.log.Warn("closing", "error", err)
		}
	}
	w.releaseGPUs()
	defer w.endWitness(nil)
	return w.proc.mesh.Close()
}

// endWitness closes the witness client, after calling last with it if last is not nil.
func (w *World) endWitness(last func(witness.Witness)) {
	w.mu.Lock()
	x := w.witness
	w.witness = nil
	w.mu.Unlock()
	if x == nil {
		return
	}
	if last != nil {
		last(x)
	}
	_ = x.Close()
}
