package pg

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/errs"
)

// rejoin asks a living member to be let in, until it is. differs, if not nil, is why that cannot be if one lives.
func (w *World) rejoin(ctx context.Context, t *bootstrap.Target, differs error) error {
	w.card.Asking(w.worldRank)
	answers := w.collectAnswers()
	me, err := bootstrap.MemberOf(w.cfg.Rank, w.mesh.Addr())
	if err != nil {
		return err
	}
	s := bootstrap.Seeker{Target: t, Links: w.mesh, Rank: w.cfg.Rank}
	return s.Seek(ctx, func(p *mesh.Peer) (done bool, err error) {
		if differs != nil {
			return true, differs
		}
		faultpoint.Hit(faultpoint.JoinHello)
		welcome, err := w.requestAdmission(ctx, p, me, answers)
		r, final := err.(*refused)
		switch {
		case final && strings.HasPrefix(r.why, fault.WasMember):
			return true, &bootstrap.Restart{Why: r.why} // as another process it can come in
		case err != nil:
			return final, err
		}
		return true, w.completeJoin(ctx, t, welcome, me, answers)
	})
}

// link links to all of these that can be linked to (see Ground).
func (w *World) link(ctx context.Context, ms []fault.Member) error {
	ctx, cancel := context.WithTimeout(ctx, bootstrap.LinkTime)
	defer cancel()
	return w.ground.Link(ctx, ms)
}

// answer is what a member says to a newcomer.
type answer struct {
	from mesh.Nonce
	msg  fault.Msg
}

// answers are those that were not looked at yet.
type answers struct {
	mu        sync.Mutex
	q         []answer
	ch        chan struct{}
	admitter  mesh.Nonce // who takes this process for a member; zero: nobody
	suspected []fault.ID // whom the members are about to drop
}

// asking makes the answers to this newcomer come in.
func (w *World) collectAnswers() *answers {
	a := &answers{}
	w.agent.Asking(func(from mesh.Nonce, m fault.Msg) { a.put(answer{from, m}) })
	return a
}

func (a *answers) put(x answer) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch x.msg.(type) {
	case fault.Welcome, fault.Refused, fault.Stale:
	default:
		a.admitter = x.from
		a.suspected = append(a.suspected, fault.Accused(x.msg)...)
		return
	}
	if len(a.q) >= 64 {
		return // it is asked again
	}
	a.q = append(a.q, x)
	if a.ch != nil {
		close(a.ch)
		a.ch = nil
	}
}

// take returns the next one, or a channel that is closed when there is one.
func (a *answers) take() (x answer, ok bool, wait <-chan struct{}) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.q) > 0 {
		x, a.q = a.q[0], a.q[1:]
		return x, true, nil
	}
	if a.ch == nil {
		a.ch = make(chan struct{})
	}
	return x, false, a.ch
}

// knows is who takes this process for a member.
func (a *answers) admittedBy() mesh.Nonce {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.admitter
}

// goes says that the members are about to drop one of them.
func (a *answers) isSuspected(id fault.ID) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Contains(a.suspected, id)
}

// next waits for the next one until ctx is over or the time has come; ok false: none came.
func (w *World) nextAnswer(ctx context.Context, a *answers, until time.Duration) (x answer, ok bool) {
	for {
		x, ok, wait := a.take()
		left := until - w.ground.Now()
		if ok || ctx.Err() != nil || left <= 0 {
			return x, ok
		}
		w.ground.Await(ctx, left, wait)
	}
}

// askEvery is how often a newcomer asks again.
const askEvery = 50 * time.Millisecond

type refused struct{ why string }

func (r *refused) Error() string { return "refused: " + r.why }

// ask asks one member until it answers for good or not at all. Who is in the view by now, we link to first. One that has let us in
// and died may have told the others, and not us: then they can.
func (w *World) requestAdmission(ctx context.Context, p Peer, me fault.Member, answers *answers) (*fault.Welcome, error) {
	epoch := uint64(0)
	silent := 0
	for {
		w.agent.SendTo(p.Nonce(), fault.Join{Member: me, Epoch: epoch})
		if n := answers.admittedBy(); silent > 0 && n != (mesh.Nonce{}) && n != p.Nonce() {
			w.agent.SendTo(n, fault.Join{Member: me, Epoch: epoch})
		}
		a, ok := w.nextAnswer(ctx, answers, w.ground.Now()+askEvery)
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		if !ok {
			silent++
			if silent > 1 && (p.Dead() || p.Silent()) {
				return nil, fmt.Errorf("%s does not respond", p.Name())
			}
			if silent > 200 {
				return nil, fmt.Errorf("%s has not admitted this process in 10 s: do the members call Boundary?", p.Name())
			}
			continue
		}
		switch m := a.msg.(type) {
		case fault.Welcome:
			return &m, nil
		case fault.Refused:
			return nil, &refused{m.Reason}
		case fault.Stale:
			if err := w.link(ctx, m.View.Members); err != nil {
				return nil, fmt.Errorf("connecting to the members of epoch %d: %w", m.View.Epoch, err)
			}
			for i := range m.View.Members {
				if x := &m.View.Members[i]; w.noTakeover && x.Slot == me.Slot { // we have linked to it, so it lives
					return nil, &refused{bootstrap.Taken(me.Slot, x.Addr).Error()}
				}
			}
			epoch = m.View.Epoch
		}
	}
}

// enter makes us the member that the welcome says we are.
func (w *World) completeJoin(ctx context.Context, t *bootstrap.Target, m *fault.Welcome, me fault.Member, answers *answers) error {
	faultpoint.Hit(faultpoint.JoinWelcome)
	w.worldRank, w.inc = m.Self.Slot, m.Self.Inc
	if err := w.connectMembers(ctx, m.View.Members); err != nil {
		return err
	}
	if err := w.shareControlWords(ctx, m.View.Members); err != nil {
		return err
	}
	if err := w.becomeMember(ctx, m, me, answers); err != nil {
		return err
	}
	if err := t.Publish(ctx, w.worldRank, w.mesh.Addr()); err != nil { // we are a member: that the next newcomer does not find us there is no reason to die
		w.log.Warn("cannot register this rank's address at the rendezvous; joining ranks will use other members", "err", err)
	}
	return nil
}

// reach links to the members that we are not linked to yet: those who came in with us, of whom nobody could tell us before.
// One that cannot be reached for good has ended, and the others see that; it is no reason not to begin. Of two that live and do
// not reach each other the higher one gives up first, and the other begins.
func (w *World) connectMembers(ctx context.Context, ms []fault.Member) error {
	for begun := w.ground.Now(); ctx.Err() == nil; {
		err := w.link(ctx, ms)
		if err == nil {
			return nil
		}
		w.log.Info("a member cannot be reached", "err", err)
		if !errors.Is(err, context.DeadlineExceeded) {
			return nil
		}
		for _, m := range ms {
			most := connectTimeout
			if m.Slot > w.worldRank {
				most *= 2
			}
			if m.Slot != w.worldRank && w.peerByNonce(m.Nonce) == nil && w.ground.Now()-begun >= most {
				return fmt.Errorf("%w: admitted as rank %d, but rank %d is unreachable from here: check that all hosts can reach each other, and restart this process (%s)",
					ErrEvicted, w.worldRank, m.Slot, errs.Bare(err))
			}
		}
	}
	return nil // whose ctx is over is told by what comes next
}

// reachFor is how long the members wait for one that they have let in and that does not reach another one.
const connectTimeout = 10 * time.Second

// become makes us the member, once we are linked to the others and have the words of the host.
func (w *World) becomeMember(ctx context.Context, m *fault.Welcome, me fault.Member, answers *answers) error {
	opts, user, err := decodeAttach(m.Attach)
	if err == nil {
		err = w.askOptions(ctx, m, me, opts, answers)
	}
	if err != nil {
		return err
	}
	if o, ok := opts[worldID]; ok {
		w.cfg.Options = o.opts
	}
	w.boundaries.setCount(m.At)
	w.gate.install(m.At, m.Gained.Slots())
	w.joined = Joined{Replacement: true, Boundary: m.At, Attach: user, Epoch: m.View.Epoch}
	if err := w.startMember(ctx, m.View, m.Groups, opts, *m); err != nil {
		return err
	}
	w.boundaries.setJustJoined()
	return nil
}

// askOptions completes opts: who let us in knows only its own groups. A group that its members do not know any more was
// closed. Of one that is silent we cannot tell: to go on without a group that it has would be a deadlock, so we wait for it,
// and begin anew if it stays silent. Whom the others are about to drop, and wait for our word, we ask once.
func (w *World) askOptions(ctx context.Context, m *fault.Welcome, me fault.Member, opts map[uint64]groupState, answers *answers) error {
	answered := map[mesh.Nonce]bool{}
	for begun, n := w.ground.Now(), 0; ; n++ {
		ask := map[mesh.Nonce]bool{}
		for _, g := range m.Groups {
			if _, ok := opts[g.ID]; ok || g.ID == worldID {
				continue
			}
			for _, x := range m.View.Members {
				if p := w.peerByNonce(x.Nonce); !m.Gained.Has(x.Slot) && g.Slots.Has(x.Slot) && p != nil && !p.Dead() && !answered[mesh.Nonce(x.Nonce)] && (n == 0 || !answers.isSuspected(x.ID)) {
					if p.Silent() && w.ground.Now()-begun > 2*w.cfg.HeartbeatLimit {
						return fmt.Errorf("%w: admitted as rank %d, but rank %d, which holds the options of group %x, does not respond: restart this process",
							ErrEvicted, w.worldRank, x.Slot, g.ID)
					}
					ask[mesh.Nonce(x.Nonce)] = true
				}
			}
		}
		if len(ask) == 0 {
			markUnknownGroups(m, opts, answered)
			return nil
		}
		for _, x := range m.View.Members {
			if ask[x.Nonce] {
				w.agent.SendTo(x.Nonce, fault.Join{Member: me, Epoch: m.View.Epoch})
			}
		}
		for until := w.ground.Now() + askEvery; len(ask) > 0; {
			a, ok := w.nextAnswer(ctx, answers, until)
			if err := ctx.Err(); err != nil {
				return err
			}
			if !ok {
				break
			}
			told, err := mergeOptions(a.msg, opts)
			if err != nil {
				return err
			}
			if told {
				answered[a.from] = true
				delete(ask, a.from)
			}
		}
	}
}

// hearOptions takes the answer of a member that was asked for options. One that refuses has dropped us since we were let in.
func mergeOptions(m fault.Msg, opts map[uint64]groupState) (told bool, err error) {
	switch m := m.(type) {
	case fault.Refused:
		return false, fmt.Errorf("%w: admitted, but evicted before it could start: %s", ErrEvicted, m.Reason)
	case fault.Welcome:
		more, _, err := decodeAttach(m.Attach)
		if err != nil {
			return false, err
		}
		maps.Copy(opts, more)
		return true, nil
	}
	return false, nil
}

// untold marks the groups of which nobody has told us, neither what they are nor that they were closed: who knew them has died.
// It may have told others who come in with us, and they would wait for us there.
func markUnknownGroups(m *fault.Welcome, opts map[uint64]groupState, answered map[mesh.Nonce]bool) {
	for _, g := range m.Groups {
		if _, ok := opts[g.ID]; !ok && g.ID != worldID && !slices.ContainsFunc(m.View.Members, func(x fault.Member) bool {
			return g.Slots.Has(x.Slot) && answered[x.Nonce]
		}) {
			opts[g.ID] = groupState{unknown: true}
		}
	}
}
