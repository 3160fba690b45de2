package pg

import (
	"context"
	"strings"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/bootstrap"
)

// rejoin asks live members for admission until one grants it. If differs is not nil, this process's settings do not match the world's,
// and that is the error if a member is alive.
func (w *World) rejoin(ctx context.Context, t *bootstrap.Target, differs error, pre *preload) error {
	w.proc.obs.card.Asking(w.proc.rank)
	j := newJoiner(&w.proc, w.proc.cfg.Rejoin)
	var err error
	j.me, err = bootstrap.MemberOf(w.proc.cfg.Rank, w.proc.mesh.Addr())
	if err != nil {
		return err
	}
	s := bootstrap.Seeker{Target: t, Links: w.proc.mesh, Rank: w.proc.cfg.Rank}
	if differs == nil && w.proc.cfg.LoadExperts != nil {
		// Ask before there are links, which the members would try to restore while this process loads.
		// Seek deals with members that do not answer.
		if err := pre.checkBeforeAdmission(ctx, &w.proc, s.Addresses(ctx)...); err == errMustLoad {
			return err
		}
	}
	return s.Seek(ctx, func(p *mesh.Peer) (done bool, err error) {
		if differs != nil {
			return true, differs
		}
		if err := pre.checkBeforeAdmission(ctx, &w.proc, p.Addr()); err != nil {
			return err == errMustLoad, err
		}
		faultpoint.Hit(faultpoint.JoinHello)
		welcome, err := j.requestAdmission(ctx, p)
		r, final := err.(*refused)
		switch {
		case final && strings.HasPrefix(r.why, fault.WasMember):
			return true, &bootstrap.Restart{Why: r.why} // it can be admitted under a new identity
		case err != nil:
			return final, err
		}
		return true, w.completeJoin(ctx, t, welcome, j)
	})
}

// completeJoin makes this process the member that the Welcome describes.
func (w *World) completeJoin(ctx context.Context, t *bootstrap.Target, m *fault.Welcome, j *joiner) error {
	faultpoint.Hit(faultpoint.JoinWelcome)
	w.proc.rank, w.proc.inc = m.Self.Slot, m.Self.Inc
	if err := j.connectMembers(ctx, m.View.Members); err != nil {
		return err
	}
	if err := w.shareControlWords(ctx, m.View.Members); err != nil {
		return err
	}
	if err := w.becomeMember(ctx, m, j); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, bootstrap.LinkTime) // the members are waiting for this process
	defer cancel()
	if err := t.Publish(ctx, w.proc.rank, w.proc.mesh.Addr()); err != nil { // not fatal: this process is a member already
		w.proc.log.Warn("cannot register this rank's address at the rendezvous; joining ranks will use other members", "err", err)
	}
	return nil
}

// becomeMember creates the groups and starts the protocol. The links and the host's control words must be ready.
func (w *World) becomeMember(ctx context.Context, m *fault.Welcome, j *joiner) error {
	m.Groups = withoutLanes(m.Groups)
	opts, user, err := decodeAttach(m.Attach)
	if err == nil {
		err = j.askOptions(ctx, m, opts)
	}
	if err != nil {
		return err
	}
	if o, ok := opts[worldID]; ok {
		w.proc.cfg.Options = o.opts
	}
	w.proc.probation.admitted.Store(m.View.Epoch)
	w.boundaries.setCount(m.At)
	w.gate.install(m.At, m.Gained.Slots())
	w.joined = Joined{Replacement: true, Boundary: m.At, Attach: user, Epoch: m.View.Epoch}
	if err := w.startMember(ctx, m.View, m.Groups, opts, *m); err != nil {
		return err
	}
	w.boundaries.setJustJoined()
	return nil
}
