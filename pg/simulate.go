package pg

import (
	"cmp"
	"context"
	"fmt"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/fault/agent"
	"github.com/serry-project/serry/internal/base/waitfor"
)

// Seat is one process of a simulated world. The simulation runs the World's callers and the Agent's event loop. Everything above the
// Ground is production code, except for how processes find each other in Join.
type Seat struct {
	World  *World
	Agent  *agent.Agent
	joiner *joiner // kept between the calls of Join
}

// Simulate creates a process on the given Ground that is not a member yet. words are its host's control words, world identifies the
// world, and cfg.Rank is its rank or -1.
func Simulate(cfg Config, ground Ground, words []byte, world [16]byte) (*Seat, error) {
	cfg.Size, cfg.Operations = max(cfg.Size, 1), -1 // the simulation observes from outside, without a flight recorder
	cfg.ArenaBytes = cmp.Or(cfg.ArenaBytes, minArena)
	cfg.NoSpread = true    // a simulated process has no cores to move between
	_ = cfg.setDefaults()  // setDefaults fails only for lack of a rendezvous, which a simulation does not use
	w := newWorld(cfg, 16) // a small buffer suffices, because the simulation reads the events at every step
	w.proc.ground, w.words, w.proc.identity.World = ground, words, world
	w.proc.identity.Capacity = cfg.Capacity
	var err error
	w.arena, err = collectives.NewArena(ground.Arena()[:cfg.ArenaBytes], ground.Reserve, w.proc.cfg.shape())
	if err != nil {
		return nil, err
	}
	w.arena.Heap = collectives.NewHeap(ground.Arena(), int(cfg.ArenaBytes), func(int, int) error { return nil })
	w.arena.Memory = ground.Memory()
	w.proc.agent = agent.New(ground, worldHost{w}, w.proc.log)
	return &Seat{World: w, Agent: w.proc.agent}, nil
}

// Witness gives the world a witness, which is asked through vote. Call it before Found or Join.
func (s *Seat) Witness(vote agent.Vote) { s.World.vote = vote }

// Found makes the process a member of the first view. It must be linked to all other members.
func (s *Seat) Found(ctx context.Context, view fault.View) error {
	s.World.proc.inc = 1
	return s.World.startMember(ctx, view, []fault.Group{worldGroup(view)}, nil, fault.Welcome{})
}

// Join asks a linked member for admission, and returns nil once this process is a member.
func (s *Seat) Join(ctx context.Context, by Peer, me fault.Member) error {
	w := s.World
	if s.joiner == nil {
		s.joiner = newJoiner(&w.proc, true)
	}
	j := s.joiner
	j.me = me
	m, err := j.requestAdmission(ctx, by)
	if err != nil {
		return err
	}
	w.proc.rank, w.proc.inc = m.Self.Slot, m.Self.Inc
	if err := j.connectMembers(ctx, m.View.Members); err != nil {
		return err
	}
	return w.becomeMember(ctx, m, j)
}

// Shared is like World.Alloc, for memory that lives as long as the Ground's arena. It returns nil if there is no room.
func (s *Seat) Shared(n int) []byte {
	b, _ := s.World.arena.Heap.Alloc(n)
	clear(b)
	return b
}

// Serve runs one step of each group's progress goroutine, and reports whether anything moved.
func (s *Seat) Serve() (moved bool) {
	for _, g := range s.World.groups.all() {
		if g.driver.pipe.queue.empty() || !g.driver.lock.tryLockFair() {
			continue
		}
		moved = g.driver.backgroundStep() || moved
		g.driver.release()
	}
	return moved
}

// Locked reports whether the simulation has paused a goroutine of this process while it holds a lock. No other goroutine of the process
// may run then.
func (s *Seat) Locked() bool {
	w := s.World
	if !w.mu.TryLock() {
		return true
	}
	w.mu.Unlock()
	for _, g := range w.groups.all() {
		if g.comm.Locked() {
			return true
		}
	}
	return w.arena.Locked()
}

// Where describes what the caller waits for and the state of each group, for a trace.
func (s *Seat) Where() string {
	x := worldHost{s.World}.Waiting(0)
	b := fmt.Sprintf("waits in %v for slots %v", waitfor.Op{Group: x.Group, Seq: x.Seq}, x.Missing.Slots())
	for _, g := range s.World.groups.all() {
		v := g.comm.Current()
		b += fmt.Sprintf("; group %x: version %d from %d, slots %v, done %d, issued %d, arrived %d", g.id, v.Epoch, v.From, v.Active.Slots(), g.comm.Done(), g.driver.pipe.queue.lastSeq(), g.comm.Arrived())
		if !g.driver.pipe.queue.empty() {
			o := &g.driver.pipe.queue.head().op
			b += fmt.Sprintf(", head %v %d of version %d", o.Kind, o.Seq, o.Ver.Epoch)
		}
	}
	return b
}
