package sim

import (
	"slices"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/fault"
)

// minorities notes who may now find out that too few are in its reach.
func (w *World) minorities() {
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
		for i := len(w.procs) - 1; i >= 0; i-- { // who holds a slot now is the last that came in there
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
			w.deeds = append(w.deeds, history.Deed{Time: int64(w.now), What: history.Minority, Proc: p.pid})
		}
		w.alone(p, !w.hasQuorum(p))
	}
}

// hasQuorum says that a process may have a quorum in its reach, if all is well for it: whoever lives answers it, and all
// that one way of a link is good for is enough.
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

// alone begins or ends the time in which a process has no quorum in its reach.
func (w *World) alone(p *proc, is bool) {
	switch {
	case is && p.alone == 0:
		w.deeds = append(w.deeds, history.Deed{Time: int64(w.now), What: history.Alone, Proc: p.pid})
		p.alone = len(w.deeds)
	case !is && p.alone != 0:
		w.deeds[p.alone-1].Until = int64(w.now)
		p.alone = 0
	}
}
