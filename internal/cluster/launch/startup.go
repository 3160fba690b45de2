package launch

import (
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
