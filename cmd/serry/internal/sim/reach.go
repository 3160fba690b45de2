package sim

import (
	"slices"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/fault"
)

// recordMinorities tells the checker which processes may, and which must, now give up for lack of a quorum.
func (w *World) recordMinorities() {
	if w.formed < w.size {
		return
	}
	w.judgeOutage()
	n := w.last.Len()
	for _, p := range w.procs {
		if p.dead || !p.member {
			w.alone(p, false)
			continue
		}
		var seen, looked fault.Set
		for i := len(w.procs) - 1; i >= 0; i-- { // a slot belongs to the last process that joined in it
			q := w.procs[i]
			if !q.member || !w.last.Has(q.slot) || looked.Has(q.slot) {
				continue
			}
			looked.Add(q.slot)
			switch {
			case q == p, !q.dead && !q.stopped && !w.isCut(p.host, q.host) && !w.isCut(q.host, p.host), !q.dead && q.host == p.host:
				seen.Add(q.slot)
			case q.dead:
				for _, r := range w.procs {
					if !r.dead && !r.stopped && r.member && r.host == q.host && !w.isCut(p.host, r.host) && !w.isCut(r.host, p.host) {
						seen.Add(q.slot)
						break
					}
				}
			}
		}
		if 2*seen.Len() <= n {
			w.injected = append(w.injected, history.Fault{Time: int64(w.now), What: history.Minority, Proc: p.pid})
		}
		w.alone(p, !w.hasQuorum(p))
	}
}

// hasQuorum reports whether a process can reach a quorum in the best case: all live processes answer, and one working direction of a link
// is enough.
func (w *World) hasQuorum(p *proc) bool {
	var seen, looked fault.Set
	reaches := func(q *proc) bool {
		return !q.dead && (!w.isCut(p.host, q.host) || !w.isCut(q.host, p.host))
	}
	for i := len(w.procs) - 1; i >= 0; i-- {
		q := w.procs[i]
		if !q.member || !w.last.Has(q.slot) || looked.Has(q.slot) {
			continue
		}
		looked.Add(q.slot)
		if reaches(q) || q.dead && slices.ContainsFunc(w.procs, func(r *proc) bool { return r.member && r.host == q.host && reaches(r) }) {
			seen.Add(q.slot)
		}
	}
	n := 2 * seen.Len()
	return n > w.last.Len() || n == w.last.Len() && (w.witness != nil || seen.Has(w.last.Next(0)))
}

// alone begins or ends a process's Alone fault, during which it cannot reach a quorum.
func (w *World) alone(p *proc, is bool) {
	switch {
	case is && p.alone == 0:
		w.injected = append(w.injected, history.Fault{Time: int64(w.now), What: history.Alone, Proc: p.pid})
		p.alone = len(w.injected)
	case !is && p.alone != 0:
		w.injected[p.alone-1].Until = int64(w.now)
		p.alone = 0
	}
}
