package launch

// This file decides how a job ends after a failure: which rank failed first, and when a replacement has come too late.

import (
	"slices"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/cluster/joinreport"
)

// tooLate is the Reason of the event GaveUp for a replacement that has no world to join.
const tooLate = "the other ranks have finished before a replacement could join"

// exit is the end of a rank's process.
type exit struct {
	code   int
	signal syscall.Signal
	// at is when the other ranks lost it. A process can take longer to exit than those that fail because of it.
	at time.Time
}

func (r *rank) record(e exit) { r.result.Code, r.result.Signal, r.failedAt = e.code, e.signal, e.at }

// noteExit records the end of r's process. l.mu is held.
func (r *rank) noteExit(e exit) {
	stoppedHere := !r.graceEnds.IsZero() && e.signal != 0
	if at, _ := joinreport.ReadEnd(r.reportAt); !at.IsZero() && !stoppedHere {
		e.at = at
	}
	if r.dismissed {
		e = *r.lost
	} else if joinreport.Read(r.reportAt) == joinreport.Joined {
		r.lost = &e
	}
	r.record(e)
}

// firstFailure returns the failed rank that the others lost first, or nil. l.mu is held.
func (l *Launcher) firstFailure() *ExitError {
	var first *rank
	for _, r := range l.ranks {
		if r.result.Code != 0 && (first == nil || r.failedAt.Before(first.failedAt)) {
			first = r
		}
	}
	if first == nil {
		return nil
	}
	return &ExitError{Rank: first.index, Code: first.result.Code, Signal: first.result.Signal}
}

// isReplacing reports whether r has been lost from a world, and its replacement has not joined. l.mu is held.
func (r *rank) isReplacing() bool {
	starting := r.state == running && joinreport.Read(r.reportAt) != joinreport.Joined
	return r.lost != nil && (starting || r.state == waiting)
}

// dismissLateReplacements stops the replacements if no member is left to admit them, and no new world can start.
// With several nodes only watchStartup can know that. l.mu is held.
func (l *Launcher) dismissLateReplacements() {
	mayAdmit := func(r *rank) bool { return r.state != resting && !r.dismissed && !r.isReplacing() }
	if l.nodes == nil && l.anyResting() && !slices.ContainsFunc(l.ranks, mayAdmit) {
		l.dismiss((*rank).isReplacing)
	}
}

// dismiss stops the replacements that are late, and reports whether there are any. l.mu is held.
func (l *Launcher) dismiss(isLate func(*rank) bool) (found bool) {
	for _, r := range l.ranks {
		if r.dismissed || l.stopping > 0 || r.lost == nil || !isLate(r) {
			continue
		}
		r.dismissed, found = true, true
		if r.state == running {
			r.signalGroup(syscall.SIGKILL) // it has nothing to save, and a handler would print a traceback
		} else {
			r.timer.Reset(0)
		}
	}
	return found
}

// giveUpReplacement ends r with the failure that took it out of its world. l.mu is held.
func (l *Launcher) giveUpReplacement(r *rank) {
	r.record(*r.lost)
	l.events.emit(Event{Kind: GaveUp, Rank: r.index, Restarts: r.starts - 1, Code: r.lost.code, Signal: r.lost.signal, Reason: tooLate})
	l.restForGood(r)
}
