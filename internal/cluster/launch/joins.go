package launch

// This file tracks the ranks' joins. It reads their join reports, decides whether a failed join counts as a restart, and kills ranks that
// are joining through a rendezvous that is gone.

import (
	"context"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/cluster/joinreport"
	"github.com/serry-project/serry/rendezvous"
)

// makeReports creates the directory for the join reports. A round of RestartAll needs none.
func (l *Launcher) makeReports() {
	if l.cfg.RestartAll {
		return
	}
	var err error
	l.reports, err = os.MkdirTemp("", "serry-run-")
	if err != nil && l.cfg.MaxRestarts != 0 {
		l.cfg.Log.Warn("cannot create a temporary directory, so every failed join will cost a restart; set TMPDIR", "err", err)
	}
}

func (l *Launcher) removeReports() {
	if l.reports != "" {
		_ = os.RemoveAll(l.reports)
	}
}

// resetJoin prepares r for a new process, with an empty report. l.mu is held.
func (l *Launcher) resetJoin(r *rank) {
	r.reportAt, r.instance, r.orphaned, r.aborted = "", l.instance, false, false
	if l.reports == "" {
		return
	}
	path, err := filepath.Abs(filepath.Join(l.reports, strconv.Itoa(r.index)))
	if err == nil {
		err = os.MkdirAll(l.reports, 0o700) // a cleaner of old temporary files may have removed it
	}
	if err == nil {
		err = os.WriteFile(path, nil, 0o600)
	}
	if err != nil {
		l.cfg.Log.Warn("cannot create a join report, so a failed join will cost a restart", "rank", r.index, "err", err)
		return
	}
	r.reportAt = path
}

// judge returns the verdict on the exit of r's process. It may query the rendezvous, so l.mu must not be held.
func (l *Launcher) judge(r *rank, code int, sig syscall.Signal) verdict {
	l.mu.Lock()
	path, instance, aborted, resting := r.reportAt, r.instance, r.aborted, l.anyResting()
	l.mu.Unlock()
	switch {
	case code == 0 || l.cfg.MaxRestarts == 0:
		return verdict{}
	case aborted:
		return verdict{excuse: failure{storeLost: true}.excuse()}
	case sig != 0:
		return verdict{}
	case l.isMisconfigured(r.index):
		return verdict{futile: misconfigured}
	case path == "":
		return verdict{}
	}
	f := failure{join: joinreport.Read(path)}
	if f.lostWorld() {
		f.jobEnding = resting || l.nodes != nil && l.nodes.anyEnded()
	} else if f.join != joinreport.Joined && l.remote != nil && instance != "" {
		f.storeLost = l.checkStore() != instance
	}
	return f.verdict()
}

// isMisconfigured reports whether the rank has recorded in the rendezvous that its configuration is wrong, so that a restart would fail again.
func (l *Launcher) isMisconfigured(rank int) bool {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	return rendezvous.WasInVain(ctx, l.store, l.cfg.RunID, rank)
}

// watchStore polls a rendezvous that another process serves, until the launcher stops.
func (l *Launcher) watchStore() {
	for l.life.Err() == nil {
		sleep(l.life, beatTime)
		l.checkStore()
	}
}

// checkStore returns the current instance of the rendezvous, or "" if it is down. When a new instance answers, it kills the ranks that are
// still in a join that they began with the old one. Such a join may never fail by itself: a host that has vanished does not reset its
// connections, and a call of torch's TCPStore cannot be interrupted.
func (l *Launcher) checkStore() string {
	if l.remote == nil {
		return ownInstance
	}
	now := l.remote.check(l.life)
	l.mu.Lock()
	defer l.mu.Unlock()
	before := l.instance
	if now == before || l.stopping > 0 {
		return now
	}
	l.instance = now
	if l.nodes != nil && l.remote.wasReplaced() {
		l.nodes.storeReplaced()
	}
	for _, r := range l.ranks {
		if r.state != running || l.cfg.MaxRestarts == 0 {
			continue
		}
		joining := joinreport.Read(r.reportAt) == joinreport.Joining
		// Only joins under way when the loss is first noticed are orphaned. A join that begins later may use the new instance.
		if before != "" {
			r.orphaned = joining && r.instance == before
		}
		if now == "" {
			continue
		}
		if r.orphaned && joining && r.instance != now {
			r.aborted = true
			r.signalGroup(syscall.SIGKILL)
		}
		r.orphaned = false
		if r.instance == "" {
			r.instance = now
		}
	}
	return now
}
