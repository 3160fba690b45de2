package lanes

import (
	"context"
	"crypto/rand"
	"fmt"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// leaveTimeout is how long a rank waits for the others to agree that it has left a world.
const leaveTimeout = 5 * time.Second

// Invitation says with whom a Meeting runs the next steps.
type Invitation struct {
	Ranks       uint8            // as bits; 0 means that some of them have no lanes
	Store       rendezvous.Store // not needed by a rank that is alone
	Via         string           // as in pg.Config
	Timeout     time.Duration    // how late a rank may be
	JoinTimeout time.Duration
}

// Meeting is the Router of ranks without a process group. The first dispatch of a set of ranks makes a world of
// those that arrive in time. Any goroutine may use it.
type Meeting struct {
	buffer     *Buffer
	invitation atomic.Pointer[Invitation]

	mu      sync.Mutex
	parties []*party // the oldest first, so that their members choose alike
}

// party is a world that a Meeting has made.
type party struct {
	world *pg.World
	link  *Link
	ranks uint8 // those for which it is chosen; 0 once it is retired
}

// NewMeeting returns a Meeting in which this rank is alone.
func NewMeeting(b *Buffer) *Meeting {
	m := &Meeting{buffer: b}
	m.invitation.Store(&Invitation{Ranks: m.self(), JoinTimeout: time.Minute})
	return m
}

func (m *Meeting) self() uint8 { return 1 << m.buffer.rank }

// Invite sets the ranks for the lanes' next requests. It waits for no rank.
func (m *Meeting) Invite(i Invitation) { m.invitation.Store(&i) }

// Missing returns the ranks that steps have lacked since its last call. All ranks call it between the same two
// steps, with an idle GPU. The worlds then serve the remaining ranks, so inviting a missing one makes a new world.
func (m *Meeting) Missing() (missing uint8) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.parties {
		lacked := p.ranks &^ p.link.present() &^ m.self()
		missing, p.ranks = missing|lacked, p.ranks&^lacked
	}
	return missing
}

// Retire ends the worlds that have one of these ranks, or that have gone on without this one.
// A world that a lane may still be in lasts until a later call.
func (m *Meeting) Retire(ranks uint8) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.parties = slices.DeleteFunc(m.parties, func(p *party) bool {
		if _, _, over := p.world.Resume(context.Background()); over != nil || p.ranks&ranks != 0 {
			p.ranks = 0
		}
		ends := p.ranks == 0 && !m.buffer.isInUse(p.link)
		if ends {
			p.leave()
		}
		return ends
	})
}

func (m *Meeting) release() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.parties {
		p.leave()
	}
	m.parties = nil
}

func (p *party) leave() {
	ctx, cancel := context.WithTimeout(context.Background(), leaveTimeout)
	defer cancel()
	if p.link != nil {
		_ = p.link.Close(ctx) // the world may have ended
	}
	if p.world.Leave(ctx) != nil {
		_ = p.world.Close()
	}
}

func (m *Meeting) choose(ctx context.Context, _ uint8) (*Link, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	i := *m.invitation.Load()
	if i.Ranks == 0 {
		return nil, errNoRoute
	}
	if at := slices.IndexFunc(m.parties, func(p *party) bool { return p.ranks == i.Ranks }); at >= 0 {
		return m.parties[at].link, nil
	}
	w, err := m.join(ctx, i)
	if err != nil {
		return nil, err
	}
	p := &party{world: w, ranks: i.Ranks}
	if p.link, err = NewLink(ctx, w.Group, m.buffer, i.Ranks); err != nil {
		p.leave()
		return nil, err
	}
	p.link.SetTimeout(i.Timeout)
	m.parties = append(m.parties, p)
	return p.link, nil
}

// join makes a world with the invited ranks that arrive in time.
func (m *Meeting) join(ctx context.Context, i Invitation) (_ *pg.World, err error) {
	if i.Ranks == m.self() {
		if i.Store, err = rendezvous.Open(ctx, "mem://"+rand.Text()); err != nil {
			return nil, err
		}
		defer i.Store.Close()
	} else if i.Store == nil {
		return nil, fmt.Errorf("rank %d has no store: pass tcp_store_group, or call set_tcp_store_group", m.buffer.rank)
	}
	name, came, err := rollCall(ctx, i, m.self())
	if err != nil {
		return nil, err
	}
	if came&m.self() == 0 {
		return nil, fmt.Errorf("%w: rank %d came too late, so the others have masked it", pg.ErrEvicted, m.buffer.rank)
	}
	cfg, err := pg.Settings(bits.OnesCount8(came & (m.self() - 1)))
	if err != nil {
		return nil, err
	}
	cfg.Size, cfg.Store, cfg.Name, cfg.Options.Timeout = bits.OnesCount8(came), i.Store, name, i.JoinTimeout
	if i.Via != "" {
		cfg.Via = i.Via
	}
	// The ctx of a call from C asks the program for interrupts, which only the calling thread may do.
	joining, cancel := context.WithTimeout(context.WithoutCancel(ctx), i.JoinTimeout)
	defer cancel()
	return pg.Join(joining, cfg)
}
