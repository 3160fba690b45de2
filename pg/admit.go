package pg

import (
	"context"

	"github.com/serry-project/serry/fault"
)

// Admit is a Boundary for a program that wants certain ranks back, and waits for them in a loop or looks for them in each step.
// Newcomers enter only if there is one for each of these slots that has no member; then they do for all members, at the same place of
// the program. It returns those of the slots that have a member then; if some have not, also those for which somebody asks: they wait.
//
// All members call it alike, as Boundary. Who calls it again and has done nothing else in between is still at the same place, so
// each may do so at its own pace. Where a member does not come, the others wait for it only for some time (seconds), and nobody enters.
func (w *World) Admit(ctx context.Context, ranks Set) (Set, error) {
	n, again := w.boundaries.enterAdmit()
	for {
		if err := w.overErr(); err != nil {
			return Set{}, err
		}
		active, _ := w.Active()
		there := active.Or(w.Newcomers())
		missing, late := ranks.Minus(active), ranks.Minus(there)
		if missing.Empty() {
			return ranks, nil
		}
		if !late.Empty() {
			if at := w.gate.boundary(); at != 0 && n >= at {
				w.agent.Post(fault.Entered{Count: n}) // they enter at a later one
			}
			return ranks.And(there), nil
		}
		if at := w.gate.boundary(); again && at > n {
			w.boundaries.setCount(at)
			n = at
		}
		p, err := w.waitInBoundary(ctx, n, nil)
		if err != nil {
			return Set{}, err
		}
		if len(p.Joined) > 0 {
			if ranks.And(w.ranksAfterBoundary(p.Count)) == ranks {
				return ranks, nil
			}
			again = true
		} else if !again || !w.gate.isHolding() {
			active, _ := w.Active()
			return ranks.And(active), nil
		}
	}
}

// membersAt are the members with which Boundary n ended, at which newcomers entered. One may have died since: some members know that
// already and some do not, and all are to go on alike.
func (w *World) ranksAfterBoundary(n uint64) Set {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.views.ranksAfterBoundary(n)
}
