package pg

import (
	"context"
	"errors"

	"github.com/serry-project/serry/fault"
)

// Admit is a Boundary for a program that wants certain world ranks back, and polls for them in a loop or in each step. It returns those
// of the given ranks that are ready:
//
//   - If each rank has a member or a waiting joiner, Admit waits in the Boundary. If the joiners are admitted there, it returns all the
//     ranks, on every member at the same point of the program. Otherwise it returns those that have a member.
//   - If a rank has neither, Admit returns at once and admits no joiner. It returns the ranks that have a member or a waiting joiner.
//
// Only the admission is agreed. Any other result shows this rank's own view, like Active, so it may still include a rank that has just
// died.
//
// All members must call Admit at the same points, like Boundary. Repeated calls with no operation in between count as one point, so each
// member may poll at its own pace. If a member does not arrive, the others wait for some seconds, and no joiner is admitted.
func (w *World) Admit(ctx context.Context, ranks Set) (Set, error) {
	defer w.proc.reportOver()
	w.proc.interrupted.carryOn(ctx)
	n, again := w.boundaries.enterAdmit()
	w.proc.probation.countBoundary()
	for {
		if err := w.proc.overErr(); err != nil {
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
				w.proc.agent.Post(fault.Entered{Count: n}) // the joiners must wait for a later Boundary
			}
			return ranks.And(there), nil
		}
		if at := w.gate.boundary(); again && at > n {
			w.boundaries.setCount(at)
			n = at
		}
		earlier := len(w.gate.admittedAt(n)) > 0 // the ranks of that admission may have been lost since
		p, err := w.waitInBoundary(ctx, n, nil)
		if errors.Is(err, errBusy) {
			return ranks.And(active), nil
		} else if err != nil {
			return Set{}, err
		}
		if len(p.Joined) > 0 && !earlier {
			w.boundaries.iterations.Add(1) // the joiners' steps count from here
			if ranks.And(w.views.ranksAfterBoundary(p.Count)) == ranks {
				return ranks, nil
			}
			again = true
		} else if !again || !w.gate.isHolding() {
			active, _ := w.Active()
			return ranks.And(active), nil
		}
	}
}
