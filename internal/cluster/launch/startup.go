package launch

import (
	"syscall"
	"time"
)

const (
	startupPoll = 500 * time.Millisecond
	// startupPolls is how many polls in a row must find a rank waiting. A rank that ended just after it had linked to the others
	// does not keep the world from starting.
	startupPolls = 6
)

// watchStartup stops all ranks when one has ended for good while others still wait for it to start the world: they would wait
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
		if polls++; !l.startupIsStuck() {
			polls = 0
		}
	}
	l.stop(syscall.SIGTERM, "a rank ended before it joined, so the world cannot start", false)
}

func (l *Launcher) startupIsStuck() bool {
	l.mu.Lock()
	ended, pids, ending := l.anyResting(), l.pids(nil), l.round.ending
	l.mu.Unlock()
	if len(pids) == 0 || ending || !ended && (l.nodes == nil || !l.nodes.anyEnded()) {
		return false
	}
	return l.cfg.Founding(pids, l.cfg.world())
}
