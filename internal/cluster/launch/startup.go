package launch

import (
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/cluster/joinreport"
)

const (
	startupPoll = 500 * time.Millisecond
	// startupPolls is how many polls in a row must find a rank waiting. One poll is not enough, because the world can still start if a rank
	// exits just after it has connected to the others.
	startupPolls = 6
)

// watchStartup ends the wait for a world that cannot start, because a rank has ended permanently. The others would otherwise wait until
// their timeout. It returns when done is closed.
func (l *Launcher) watchStartup(done <-chan struct{}) {
	tick := time.NewTicker(startupPoll)
	defer tick.Stop()
	for polls := 0; ; {
		select {
		case <-done:
			return
		case <-tick.C:
		}
		l.dismissIf(func(r *rank) bool {
			return r.state == running && l.anyResting() && joinreport.Read(r.reportAt) == joinreport.WorldEnded
		})
		polls++
		if !l.startupIsStuck() {
			polls = 0
		}
		if polls < startupPolls {
			continue
		}
		polls = 0
		if !l.dismissIf(func(r *rank) bool { return r.state == running && !r.rejoins }) {
			l.stop(syscall.SIGTERM, "a rank ended before it joined, so the world cannot start", false)
		}
	}
}

// dismissIf calls dismiss under the lock.
func (l *Launcher) dismissIf(isLate func(*rank) bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.dismiss(isLate)
}

// founders returns the processes that may be waiting to start a world. A member's replacement that may only
// rejoin is not among them: it waits for a Boundary, or finds by itself that its world has ended. l.mu is held.
func (l *Launcher) founders() (pids []int) {
	for _, r := range l.ranks {
		replaces := r.lost != nil && r.rejoins
		if pid := r.pid(); pid != 0 && !replaces {
			pids = append(pids, pid)
		}
	}
	return pids
}

func (l *Launcher) startupIsStuck() bool {
	l.mu.Lock()
	ended, pids, ending := l.anyResting(), l.founders(), l.round.ending
	l.mu.Unlock()
	if len(pids) == 0 || ending || !ended && (l.nodes == nil || !l.nodes.anyEnded()) {
		return false
	}
	return l.cfg.Founding(pids, l.cfg.founders())
}
