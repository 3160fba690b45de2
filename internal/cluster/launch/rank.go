package launch

import (
	"fmt"
	"net"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// state is the state of a rank's process.
type state int

const (
	resting state = iota // not started yet, or ended permanently
	running
	ending  // its process has exited, and its last output is being read
	waiting // waiting for its restart
)

// rank is one rank of this host. All fields are guarded by Launcher.mu.
type rank struct {
	index     int
	state     state
	cmd       *exec.Cmd
	starts    int
	first     time.Time // when it was first started
	began     time.Time // when it was last started
	ended     time.Time // when it last exited
	graceEnds time.Time // when its process is killed, after the launcher has signalled it
	budget    budget
	verdict   verdict     // the verdict on its last exit
	timer     *time.Timer // fires at the next restart
	reportAt  string      // path of its join report; empty if it has none
	instance  string      // the rendezvous instance that its process uses; empty while unknown
	orphaned  bool        // it was joining when that instance was lost
	aborted   bool        // the launcher has killed it because it was orphaned
	rejoins   bool        // its process may only join a running world
	lost      *exit       // the end of its last process that had joined a world
	dismissed bool        // the launcher has given up its replacement
	failedAt  time.Time   // see exit
	result    Result      // only Code and Signal are used, for the last exit
}

func (r *rank) pid() int {
	if r.state != running {
		return 0
	}
	return r.cmd.Process.Pid
}

func (r *rank) report() Result {
	res := Result{Rank: r.index, Pid: r.pid(), Restarts: max(r.starts-1, 0), Code: r.result.Code, Signal: r.result.Signal}
	switch {
	case r.starts == 0:
	case r.state == resting:
		res.Ended, res.Duration = true, r.ended.Sub(r.first)
	default:
		res.Duration = time.Since(r.first)
	}
	return res
}

// begin starts the process of r. l.mu is held, and r is counted as active.
func (l *Launcher) begin(r *rank) error {
	restart := r.starts
	cmd := exec.Command(l.cfg.Command[0], l.cfg.Command[1:]...)
	l.resetJoin(r)
	cmd.Env = l.environ(r, restart)
	cmd.SysProcAttr = ownGroup(l.cfg.Terminal != nil)
	if l.cfg.Terminal != nil {
		cmd.Stdin = l.cfg.Terminal
	}
	var streams []*stream
	if l.cfg.Untagged {
		cmd.Stdout, cmd.Stderr = l.cfg.Stdout, l.cfg.Stderr
		cmd.WaitDelay = maxDrainTime // limits the copying that exec does if the writers are not files
	} else {
		var err error
		if streams, err = l.streams(r); err != nil {
			return r.notStarted(err)
		}
		cmd.Stdout, cmd.Stderr = streams[0].write, streams[1].write
	}
	err := cmd.Start()
	for _, s := range streams {
		_ = s.write.Close()
		if err != nil {
			_ = s.read.Close()
		}
	}
	now := time.Now()
	if r.starts == 0 {
		r.first = now
	}
	r.began, r.ended = now, now
	r.starts++
	if err != nil {
		return r.notStarted(err)
	}
	for _, s := range streams {
		l.tasks.Go(s.copy)
	}
	r.cmd, r.state, r.graceEnds, r.dismissed = cmd, running, time.Time{}, false
	l.events.emit(Event{Kind: Started, Rank: r.index, Pid: cmd.Process.Pid, Restarts: restart})
	l.tasks.Go(func() { l.watch(r, cmd, streams) })
	return nil
}

// notStarted records that the rank's process could not be started, and returns the *StartError.
func (r *rank) notStarted(err error) error {
	e := startError(fmt.Errorf("rank %d: cannot start: %w", r.index, err))
	r.verdict = verdict{}
	r.record(exit{code: e.Code, at: time.Now()})
	return e
}

func (l *Launcher) streams(r *rank) ([]*stream, error) {
	var log *logFile
	if l.logs != nil {
		log = l.logs[r.index-l.ranks[0].index]
		if r.starts > 0 {
			log.write(fmt.Appendf(nil, "---- restart %d ----\n", r.starts))
		}
	}
	var streams []*stream
	for which := range 2 {
		hidden := l.cfg.Hide != nil && l.cfg.Hide(r.index-l.ranks[0].index, which)
		s, err := newStream(l.printer, which, tag(r.index, l.cfg.Color), hidden, log)
		if err != nil {
			for _, s := range streams {
				_, _ = s.read.Close(), s.write.Close()
			}
			return nil, err
		}
		s.prompts = l.cfg.Terminal != nil && !hidden
		streams = append(streams, s)
	}
	return streams, nil
}

// watch waits for a rank's process to exit, and then decides what happens next.
func (l *Launcher) watch(r *rank, cmd *exec.Cmd, streams []*stream) {
	err := l.reap(r, cmd)
	reaped := time.Now()
	for _, s := range streams {
		s.end()
	}
	code, sig := exitOf(cmd, err)
	verdict := l.judge(r, code, sig)
	l.mu.Lock()
	defer l.mu.Unlock()
	r.ended, r.verdict = time.Now(), verdict
	r.noteExit(exit{code, sig, reaped})
	l.events.emit(Event{
		Kind: Exited, Rank: r.index, Pid: cmd.Process.Pid, Restarts: r.starts - 1, Code: code, Signal: sig,
		Reason: verdict.excuse,
	})
	l.next(r)
}

func exitOf(cmd *exec.Cmd, err error) (int, syscall.Signal) {
	if cmd.ProcessState == nil {
		return 1, 0 // Wait itself failed, because other code reaped the process
	}
	if ws, ok := cmd.ProcessState.Sys().(syscall.WaitStatus); ok && ws.Signaled() {
		return 128 + int(ws.Signal()), ws.Signal()
	}
	return cmd.ProcessState.ExitCode(), 0
}

// next restarts r or gives it up, after its process has exited or failed to start. l.mu is held.
func (l *Launcher) next(r *rank) {
	switch {
	case l.stopping > 0:
		l.rest(r)
	case l.cfg.RestartAll:
		l.endInRound(r)
	case r.dismissed || r.verdict.futile == jobEnded && r.lost != nil:
		l.giveUpReplacement(r)
	case r.result.Code == 0:
		l.restForGood(r)
	case r.budget.allows(r.verdict, &l.cfg):
		delay, free := r.budget.spend(r.verdict, r.ended.Sub(r.began), &l.cfg)
		r.state = waiting
		e := Event{Kind: Restarting, Rank: r.index, Restarts: r.starts, Used: r.budget.used, Code: r.result.Code, Signal: r.result.Signal, Delay: delay}
		if free {
			e.Reason = r.verdict.excuse
		}
		l.events.emit(e)
		r.timer = time.AfterFunc(delay, func() { l.restart(r) })
	default:
		l.events.emit(Event{Kind: GaveUp, Rank: r.index, Restarts: r.starts - 1, Code: r.result.Code, Signal: r.result.Signal, Reason: r.verdict.futile})
		if !l.cfg.FailFast {
			l.restForGood(r)
			return
		}
		r.state = resting // it still counts as active until the other launchers have been told
		l.tasks.Go(func() {
			if l.nodes != nil {
				l.nodes.tellFailed()
			}
			l.stop(syscall.SIGTERM, fmt.Sprintf("rank %d failed", r.index), false)
			l.mu.Lock()
			defer l.mu.Unlock()
			l.lessActive()
		})
	}
	l.dismissLateReplacements()
}

func (l *Launcher) restart(r *rank) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.nodes != nil && len(l.invitations(r)) == 0 {
		l.mu.Unlock()
		ended := l.nodes.anyEnded() // slow if the rendezvous is down, so the lock is released
		l.mu.Lock()
		l.ended = ended
	}
	if r.state != waiting {
		return
	}
	if l.stopping > 0 || r.dismissed {
		l.next(r)
		return
	}
	if err := l.begin(r); err != nil {
		l.cfg.Log.Warn("a restart failed", "err", err)
		l.next(r)
	}
}

// rest marks r as resting, and no longer counts it as active. l.mu is held.
func (l *Launcher) rest(r *rank) {
	r.state = resting
	l.lessActive()
}

// restForGood is like rest, for a rank that exited by itself and will not be restarted. The rank counts as active until the other launchers
// have been told. l.mu is held.
func (l *Launcher) restForGood(r *rank) {
	if l.nodes == nil {
		l.rest(r)
		return
	}
	r.state = resting
	l.tasks.Go(func() {
		l.nodes.tellEnded()
		l.mu.Lock()
		defer l.mu.Unlock()
		l.lessActive()
	})
}

func (l *Launcher) lessActive() {
	l.active--
	if l.active == 0 {
		l.idle.Broadcast()
	}
}

// notInherited are the variables that a launcher sets only for some starts.
var notInherited = []string{"SERRY_REJOIN", "SERRY_PEERS", "SERRY_PIPED", "SERRY_LAUNCHED", "SERRY_JOIN_REPORT", "SERRY_SIZE_RANGE"}

// environ returns the environment for one start of r.
func (l *Launcher) environ(r *rank, restart int) []string {
	_, addr, _ := strings.Cut(l.url, "://")
	host, port, _ := net.SplitHostPort(addr)
	var env []string
	for _, v := range l.cfg.Env {
		// A launcher that is itself a rank inherits these variables. Passed on, they would make the initial ranks wait for an existing
		// group.
		if name, _, _ := strings.Cut(v, "="); !slices.Contains(notInherited, name) {
			env = append(env, v)
		}
	}
	set := func(name, value string) { env = append(env, name+"="+value) }
	number := func(name string, n int) { set(name, strconv.Itoa(n)) }
	set("MASTER_ADDR", host)
	set("MASTER_PORT", port)
	number("RANK", r.index)
	number("LOCAL_RANK", r.index-l.ranks[0].index)
	number("WORLD_SIZE", l.cfg.knownNodes()*l.cfg.Ranks)
	number("LOCAL_WORLD_SIZE", l.cfg.Ranks)
	number("GROUP_RANK", l.cfg.Node)
	number("GROUP_WORLD_SIZE", l.cfg.knownNodes())
	number("ROLE_RANK", r.index)
	number("ROLE_WORLD_SIZE", l.cfg.knownNodes()*l.cfg.Ranks)
	set("ROLE_NAME", l.cfg.Role)
	byDefault := func(name, value string) {
		if !slices.ContainsFunc(l.cfg.Env, func(v string) bool { return strings.HasPrefix(v, name+"=") }) {
			set(name, value)
		}
	}
	if l.cfg.Ranks > 1 { // as torchrun does; otherwise each rank starts a thread per core
		byDefault("OMP_NUM_THREADS", "1")
	}
	byDefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")
	errorFile := "" // if it stays empty, torch's @record only logs the exception
	if l.logs != nil {
		errorFile, _ = filepath.Abs(filepath.Join(l.cfg.LogDir, fmt.Sprintf("rank-%d.error.json", r.index)))
	}
	set("TORCHELASTIC_ERROR_FILE", errorFile)
	set("TORCHELASTIC_USE_AGENT_STORE", "True")
	number("TORCHELASTIC_RESTART_COUNT", l.round.restarts) // counts only restarts of all ranks, not of a single one
	number("TORCHELASTIC_MAX_RESTARTS", max(l.cfg.MaxRestarts, 0))
	set("TORCHELASTIC_RUN_ID", l.cfg.RunID)
	set("SERRY_RENDEZVOUS", l.url)
	if !l.cfg.RestartAll { // otherwise the ranks start a new world each time, as under torchrun
		set("SERRY_LAUNCHED", "1")
	}
	if l.cfg.Stateless {
		set("SERRY_STATELESS", "1")
	}
	if r.reportAt != "" {
		set("SERRY_JOIN_REPORT", r.reportAt)
	}
	if !l.cfg.Untagged {
		set("SERRY_PIPED", "1")
	}
	if l.cfg.MinNodes < l.cfg.Nodes {
		set("SERRY_SIZE_RANGE", fmt.Sprintf("%d:%d", l.cfg.founders(), l.cfg.Nodes*l.cfg.Ranks))
	}
	var invites []string
	if restart > 0 && !l.cfg.RestartAll {
		invites, r.rejoins = l.rejoinPlan(r)
	}
	r.rejoins = r.rejoins || l.cfg.isLate()
	if r.rejoins {
		number("SERRY_REJOIN", max(restart, 1))
	}
	if len(invites) > 0 {
		set("SERRY_PEERS", strings.Join(invites, ","))
	}
	if l.cfg.RankEnv != nil {
		env = append(env, l.cfg.RankEnv(r.index, restart)...)
	}
	return env
}

// maxInvites is the largest number of invitations that a restarted rank gets.
const maxInvites = 4

// rejoinPlan decides how a restarted rank returns to its group. invites are invitations from members on this host; without any, the rank
// finds the members through the rendezvous. only is true if the rank must join an existing group and may not start a new one. That is the
// case if a member is alive on this host, or if a rank on any node has ended permanently, since a new group needs all ranks. Otherwise the
// rank starts as it did the first time, so that a new group can form if the old one is gone.
func (l *Launcher) rejoinPlan(r *rank) (invites []string, only bool) {
	invites = l.invitations(r)
	return invites, l.cfg.Invitations == nil || l.ended || len(invites) > 0 || l.anyResting()
}

// anyResting reports whether a rank of this node has exited and will not be restarted. l.mu is held.
func (l *Launcher) anyResting() bool {
	return slices.ContainsFunc(l.ranks, func(r *rank) bool { return r.state == resting && r.starts > 0 })
}

// invitations returns up to maxInvites invitations from the members on this host other than r. l.mu is held.
func (l *Launcher) invitations(r *rank) []string {
	if l.cfg.Invitations == nil {
		return nil
	}
	invites := l.cfg.Invitations(l.pids(r))
	return invites[:min(len(invites), maxInvites)]
}

// pids returns the process ids of all running ranks other than except. l.mu is held.
func (l *Launcher) pids(except *rank) (pids []int) {
	for _, r := range l.ranks {
		if pid := r.pid(); pid != 0 && r != except {
			pids = append(pids, pid)
		}
	}
	return pids
}
