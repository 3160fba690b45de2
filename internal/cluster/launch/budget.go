package launch

import (
	"time"

	"github.com/serry-project/serry/internal/cluster/joinreport"
)

// verdict is what the launcher concludes about a failure.
type verdict struct {
	futile string // if not empty, why a restart would fail in the same way
	excuse string // if not empty, why the failure is not the rank's fault
}

// The values of verdict.futile.
const (
	misconfigured = "not restarting it, because its configuration is wrong"
	jobEnded      = "not restarting it, because its world has ended, and another rank has finished or has no restart left"
)

// failure holds the facts about a failed process that decide whether it is excused.
type failure struct {
	join      joinreport.State
	storeLost bool // the rendezvous that it used is down or was restarted
	jobEnding bool // another rank has ended permanently, so no new world can start
}

// verdict decides whether a restart is futile or free. NoQuorum never makes it futile, because a world whose quorum this process cannot
// reach may still be running elsewhere.
func (f failure) verdict() verdict {
	if f.join == joinreport.WorldEnded && f.jobEnding {
		return verdict{futile: jobEnded}
	}
	return verdict{excuse: f.excuse()}
}

// excuse returns why a failure does not count against Config.MaxRestarts, or "" if it counts.
func (f failure) excuse() string {
	switch {
	case f.join == joinreport.Joined:
		return ""
	case f.lostWorld() && !f.jobEnding:
		return "the world ended before it could join"
	case f.storeLost:
		return "the rendezvous was lost before it could join"
	}
	return ""
}

func (f failure) lostWorld() bool {
	return f.join == joinreport.WorldEnded || f.join == joinreport.NoQuorum
}

// maxExcused limits the number of free restarts in a row. Without it, a program that can only join a running world would be restarted
// forever once that world has ended.
const maxExcused = 3

// budget counts the restarts of a rank, or with Config.RestartAll those of the job.
type budget struct {
	used    int           // restarts that count against Config.MaxRestarts
	excused int           // free restarts since the last one that counted
	delay   time.Duration // the delay before the last restart that counted
}

func (b *budget) isFree(v verdict) bool { return v.excuse != "" && b.excused < maxExcused }

// allows reports whether a failure is followed by a restart.
func (b *budget) allows(v verdict, cfg *Config) bool {
	return v.futile == "" && (b.isFree(v) || cfg.MaxRestarts == Unlimited || b.used < cfg.MaxRestarts)
}

// spend records a restart after a process that ran for the given time, and returns the delay before it.
func (b *budget) spend(v verdict, ran time.Duration, cfg *Config) (delay time.Duration, free bool) {
	if b.isFree(v) {
		b.excused++
		return cfg.Backoff, true
	}
	b.used, b.excused = b.used+1, 0
	b.delay = min(max(2*b.delay, cfg.Backoff), cfg.BackoffMax)
	if ran > cfg.BackoffMax {
		b.delay = cfg.Backoff
	}
	return b.delay, false
}
