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

// rejoin asks live members for admission until one grants it. If differs is not nil, this process's settings do not match the world's,
// and that is the error if a member is alive.
func (w *World) rejoin(ctx context.Context, t *bootstrap.Target, differs error) error {
	w.proc.obs.card.Asking(w.proc.rank)
	answers := w.collectAnswers()
	me, err := bootstrap.MemberOf(w.proc.cfg.Rank, w.proc.mesh.Addr())
	if err != nil {
		return err
	}
	s := bootstrap.Seeker{Target: t, Links: w.proc.mesh, Rank: w.proc.cfg.Rank}
	return s.Seek(ctx, func(p *mesh.Peer) (done bool, err error) {
		if differs != nil {
			return true, differs
		}
		faultpoint.Hit(faultpoint.JoinHello)
		welcome, err := w.requestAdmission(ctx, p, me, answers)
		r, final := err.(*refused)
		switch {
		case final && strings.HasPrefix(r.why, fault.WasMember):
			return true, &bootstrap.Restart{Why: r.why} // it can be admitted under a new identity
		case err != nil:
			return final, err
		}
		return true, w.completeJoin(ctx, t, welcome, me, answers)
	})
}

// answer is a member's message to a joiner.
type answer struct {
	from mesh.Nonce
	msg  fault.Msg
}

// answers passes the members' messages from the event loop to the goroutine in Join. mu guards all fields.
type answers struct {
	mu        sync.Mutex
	q         []answer
	ch        chan struct{}
	admitter  mesh.Nonce // a member whose view includes this process; zero: none is known
	suspected []fault.ID // the members that are about to be evicted
}

// collectAnswers starts collecting the members' messages to this joiner.
func (w *World) collectAnswers() *answers {
	a := &answers{}
	w.proc.agent.Asking(func(from mesh.Nonce, m fault.Msg) { a.put(answer{from, m}) })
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
		return // the joiner repeats its request
	}
	a.q = append(a.q, x)
	if a.ch != nil {
		close(a.ch)
		a.ch = nil
	}
}

// take returns the next answer, or else a channel that is closed when there is one.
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

// admittedBy returns a member whose view includes this process, or the zero Nonce.
func (a *answers) admittedBy() mesh.Nonce {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.admitter
}

// isSuspected reports whether the members are about to evict id.
func (a *answers) isSuspected(id fault.ID) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Contains(a.suspected, id)
}

// nextAnswer waits for the next answer. ok is false if ctx ends or the time until passes first.
func (w *World) nextAnswer(ctx context.Context, a *answers, until time.Duration) (x answer, ok bool) {
	for {
		x, ok, wait := a.take()
		left := until - w.proc.ground.Now()
		if ok || ctx.Err() != nil || left <= 0 {
			return x, ok
		}
		w.proc.ground.Await(ctx, left, wait)
	}
}

// askEvery is how often a joiner repeats its request.
const askEvery = 50 * time.Millisecond

type refused struct{ why string }

func (r *refused) Error() string { return "refused: " + r.why }

// requestAdmission asks one member until it admits or refuses this process, or stops responding. If the member answers with a newer
// view, the joiner first connects to that view's members. A member may admit it and die before it says so. The request therefore also
// goes to any member whose view is known to include this process.
func (w *World) requestAdmission(ctx context.Context, p Peer, me fault.Member, answers *answers) (*fault.Welcome, error) {
	epoch := uint64(0)
	silent := 0
	for {
		w.proc.agent.SendTo(p.Nonce(), fault.Join{Member: me, Epoch: epoch})
		if n := answers.admittedBy(); silent > 0 && n != (mesh.Nonce{}) && n != p.Nonce() {
			w.proc.agent.SendTo(n, fault.Join{Member: me, Epoch: epoch})
		}
		a, ok := w.nextAnswer(ctx, answers, w.proc.ground.Now()+askEvery)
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
			if err := w.proc.link(ctx, m.View.Members); err != nil {
				return nil, fmt.Errorf("connecting to the members of epoch %d: %w", m.View.Epoch, err)
			}
			for i := range m.View.Members {
				if x := &m.View.Members[i]; w.noTakeover && x.Slot == me.Slot { // it is alive, since the link succeeded
					return nil, &refused{bootstrap.Taken(me.Slot, x.Addr).Error()}
				}
			}
			epoch = m.View.Epoch
		}
	}
}

// completeJoin makes this process the member that the Welcome describes.
func (w *World) completeJoin(ctx context.Context, t *bootstrap.Target, m *fault.Welcome, me fault.Member, answers *answers) error {
	faultpoint.Hit(faultpoint.JoinWelcome)
	w.proc.rank, w.proc.inc = m.Self.Slot, m.Self.Inc
	if err := w.connectMembers(ctx, m.View.Members); err != nil {
		return err
	}
	if err := w.shareControlWords(ctx, m.View.Members); err != nil {
		return err
	}
	if err := w.becomeMember(ctx, m, me, answers); err != nil {
		return err
	}
	if err := t.Publish(ctx, w.proc.rank, w.proc.mesh.Addr()); err != nil { // not fatal: this process is a member already
		w.proc.log.Warn("cannot register this rank's address at the rendezvous; joining ranks will use other members", "err", err)
	}
	return nil
}

// connectMembers connects to the members that are not linked yet: those admitted together with this process, which it could not know of
// earlier. A member that is definitely unreachable has ended, and the others will notice, so that is no error. If two live members
// cannot reach each other, the higher rank gives up first, and the lower one becomes a member.
func (w *World) connectMembers(ctx context.Context, ms []fault.Member) error {
	for begun := w.proc.ground.Now(); ctx.Err() == nil; {
		err := w.proc.link(ctx, ms)
		if err == nil {
			return nil
		}
		w.proc.log.Info("a member cannot be reached", "err", err)
		if !errors.Is(err, context.DeadlineExceeded) {
			return nil
		}
		for _, m := range ms {
			most := connectTimeout
			if m.Slot > w.proc.rank {
				most *= 2
			}
			if m.Slot != w.proc.rank && w.proc.peerByNonce(m.Nonce) == nil && w.proc.ground.Now()-begun >= most {
				return fmt.Errorf("%w: admitted as rank %d, but rank %d is unreachable from here: check that all hosts can reach each other, and restart this process (%s)",
					ErrEvicted, w.proc.rank, m.Slot, errs.Bare(err))
			}
		}
	}
	return nil // the next step reports the end of ctx
}

// connectTimeout is how long an admitted joiner tries to reach a lower rank, while the members wait for it.
const connectTimeout = 10 * time.Second

// becomeMember creates the groups and starts the protocol. The links and the host's control words must be ready.
func (w *World) becomeMember(ctx context.Context, m *fault.Welcome, me fault.Member, answers *answers) error {
	opts, user, err := decodeAttach(m.Attach)
	if err == nil {
		err = w.askOptions(ctx, m, me, opts, answers)
	}
	if err != nil {
		return err
	}
	if o, ok := opts[worldID]; ok {
		w.proc.cfg.Options = o.opts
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

// askOptions fetches the groups that opts lacks, since the member that sent the Welcome knows only its own. A group that its members no
// longer know has been closed. A silent member may still have the group, and continuing without it would deadlock, so the joiner waits,
// and fails if the silence lasts. A member that is about to be evicted is asked only once, because that view change is waiting for this
// process.
func (w *World) askOptions(ctx context.Context, m *fault.Welcome, me fault.Member, opts map[uint64]groupRecord, answers *answers) error {
	answered := map[mesh.Nonce]bool{}
	for begun, n := w.proc.ground.Now(), 0; ; n++ {
		ask := map[mesh.Nonce]bool{}
		for _, g := range m.Groups {
			if _, ok := opts[g.ID]; ok || g.ID == worldID {
				continue
			}
			for _, x := range m.View.Members {
				if p := w.proc.peerByNonce(x.Nonce); !m.Gained.Has(x.Slot) && g.Slots.Has(x.Slot) && p != nil && !p.Dead() && !answered[mesh.Nonce(x.Nonce)] && (n == 0 || !answers.isSuspected(x.ID)) {
					if p.Silent() && w.proc.ground.Now()-begun > 2*w.proc.cfg.HeartbeatLimit {
						return fmt.Errorf("%w: admitted as rank %d, but rank %d, which holds the options of group %x, does not respond: restart this process",
							ErrEvicted, w.proc.rank, x.Slot, g.ID)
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
				w.proc.agent.SendTo(x.Nonce, fault.Join{Member: me, Epoch: m.View.Epoch})
			}
		}
		for until := w.proc.ground.Now() + askEvery; len(ask) > 0; {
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

// mergeOptions adds the groups in a member's answer to opts, and reports whether it was an answer. A refusal means that this process has
// been evicted since its admission.
func mergeOptions(m fault.Msg, opts map[uint64]groupRecord) (told bool, err error) {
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

// markUnknownGroups marks the groups that no member has described or reported as closed, because all that knew them have died. Such a
// group must be failed: another joiner may have been told of it, and would wait there for this process.
func markUnknownGroups(m *fault.Welcome, opts map[uint64]groupRecord, answered map[mesh.Nonce]bool) {
	for _, g := range m.Groups {
		if _, ok := opts[g.ID]; !ok && g.ID != worldID && !slices.ContainsFunc(m.View.Members, func(x fault.Member) bool {
			return g.Slots.Has(x.Slot) && answered[x.Nonce]
		}) {
			opts[g.ID] = groupRecord{unknown: true}
		}
	}
}
