package pg

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/fault"
)

// introductionPoll is how often AwaitMembers looks at the members that are not ready.
const introductionPoll = 20 * time.Millisecond

// AfterAdmission sets a function that a Boundary calls last, if it has admitted a rank.
func (p epPort) AfterAdmission(f func(context.Context)) { p.g.forEP.afterAdmission.Store(&f) }

func (w *World) welcomeJoiners(ctx context.Context) {
	for _, g := range w.Groups() {
		if f := g.forEP.afterAdmission.Load(); f != nil {
			(*f)(ctx)
		}
	}
}

// Name identifies this process as a member of the group. No other process or group has it.
func (p epPort) Name() string {
	for _, m := range p.g.w.views.current().Members {
		if m.Slot == p.g.proc.rank {
			return p.nameOf(m)
		}
	}
	return ""
}

func (p epPort) nameOf(m fault.Member) string { return fmt.Sprintf("%x-%x", m.Nonce[:], p.g.id) }

// Names returns the Name of each other active member.
func (p epPort) Names() (names []string) {
	for _, m := range p.others() {
		names = append(names, p.nameOf(m))
	}
	return names
}

func (p epPort) others() []fault.Member {
	active := p.g.comm.Current().Active
	isOut := func(m fault.Member) bool { return m.Slot == p.g.proc.rank || !active.Has(m.Slot) }
	return slices.DeleteFunc(slices.Clone(p.g.w.views.current().Members), isOut)
}

// AwaitMembers waits until ready has returned true for the Name of each other active member, for at most limit.
// It is no operation, so it cannot be part of a deadlock: it gives up on a member that waits for this rank.
// It sees only the waits of this host's members. Nobody counts this rank as late meanwhile.
func (p epPort) AwaitMembers(ctx context.Context, limit time.Duration, ready func(name string) bool) {
	w, begin := p.g.w, p.g.proc.ground.Now()
	card, settled := &w.proc.obs.card, map[string]bool{}
	isSettled := func(m fault.Member) bool {
		name := p.nameOf(m)
		if !settled[name] {
			blocked := card.Blocked(m.Nonce, w.proc.rank) // first, because it may get ready and then wait
			settled[name] = ready(name) || blocked
		}
		return settled[name]
	}
	w.gate.beginWait()
	defer w.gate.endWait()
	card.Held(max(w.boundaries.count(), 1), begin)
	defer card.Held(0, 0)
	for len(slices.DeleteFunc(p.others(), isSettled)) > 0 {
		if w.proc.ground.Now()-begin > limit || ctx.Err() != nil || w.proc.overErr() != nil {
			return
		}
		w.proc.ground.Await(ctx, introductionPoll, w.proc.life.ended())
	}
}
