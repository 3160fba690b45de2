package launch

import (
	"fmt"
	"syscall"
	"time"
)

const (
	startupPoll = 500 * time.Millisecond
	// startupPolls is how many polls in a row must find a rank waiting. One poll is not enough, because the world can still start if a rank
	// exits just after it has connected to the others.
	startupPolls = 6
)

// watchStartup stops all ranks if one has ended permanently while others still wait for it to start the world. They would otherwise wait
// until their timeout. It returns when done is closed.
func (l *Launcher) watchStartup(done <-chan struct{}) {
	tick := time.NewTicker(startupPoll)
	defer tick.Stop()
	for polls := 0; polls < startupPolls; {
		select {
		case <-done:
			return
		case <-tick.C:
		}
		polls++
		if !l.startupIsStuck() {
			polls = 0
		}
	}
	l.stop(syscall.SIGTERM, l.giveUpStartup(), false)
}

// giveUpStartup marks the replacements that have come too late, and returns why no world can start.
func (l *Launcher) giveUpStartup() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	reason := "a rank ended before it joined, so the world cannot start"
	for _, r := range l.ranks {
		if r.state == running && r.wasMember {
			r.tooLate = true
			reason = fmt.Sprintf("other ranks ended before the replacement of rank %d could join them", r.index)
		}
	}
	return reason
}

// founders returns the processes that may be waiting to start a world. A member's replacement that may only
// rejoin is not among them: it waits for a Boundary, or finds by itself that its world has ended. l.mu is held.
func (l *Launcher) founders() (pids []int) {
	for _, r := range l.ranks {
		replaces := r.wasMember && r.rejoins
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
	return l.cfg.Founding(pids, l.cfg.world())
}
