package launch

import (
	"context"
	"fmt"
	"syscall"
	"time"
)

// hungPoll is how often the launcher looks for ranks that hang after their eviction.
const hungPoll = time.Second

// watchHung kills a rank that has been evicted and has not noticed that for the grace period, so that it is replaced like one that has
// crashed. It counts polls instead of reading the clock, so the time for which the whole job was suspended does not count. It returns when
// the launcher stops.
func (l *Launcher) watchHung() {
	unaware := map[int]time.Duration{} // by pid: the least time for which the process has been evicted without noticing
	for sleep(l.life, hungPoll); l.life.Err() == nil; sleep(l.life, hungPoll) {
		ctx, cancel := context.WithTimeout(l.life, hungPoll/2)
		evicted, unknown := l.cfg.Evicted(ctx, l.replaceable())
		cancel()
		before := unaware
		unaware = map[int]time.Duration{}
		for _, pid := range evicted {
			unaware[pid] = 0
		}
		for _, pid := range append(evicted, unknown...) { // unknown ones still count: the members that knew of the eviction may have exited
			if d, known := before[pid]; known {
				unaware[pid] = d + hungPoll
			}
		}
		l.killHung(unaware)
	}
}

// replaceable maps the pid of each running rank that has a restart left to its rank.
func (l *Launcher) replaceable() map[int]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	ranks := map[int]int{}
	for _, r := range l.ranks {
		if r.state == running && r.budget.allows(verdict{}, &l.cfg) {
			ranks[r.pid()] = r.index
		}
	}
	return ranks
}

func (l *Launcher) killHung(unaware map[int]time.Duration) {
	var killed []int
	l.mu.Lock()
	for _, r := range l.ranks {
		if l.stopping == 0 && unaware[r.pid()] >= l.cfg.Grace {
			r.signalGroup(syscall.SIGKILL)
			killed = append(killed, r.index)
		}
	}
	l.mu.Unlock()
	for _, rank := range killed {
		l.cfg.Log.Warn(fmt.Sprintf("rank %d was evicted, and has not noticed that within the grace period (--grace); killing it", rank))
	}
}
