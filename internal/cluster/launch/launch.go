package launch

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/rendezvous"
)

// ErrStopping is returned by Start once the launcher has begun to stop its ranks.
var ErrStopping = errors.New("the launcher is stopping")

// ExitError reports that a rank failed, or that the launcher was stopped.
type ExitError struct {
	Rank   int            // the first rank that failed permanently; -1 if the launcher was stopped
	Code   int            // the rank's exit code, or 128 + the signal's number
	Signal syscall.Signal // the signal that ended the rank or stopped the launcher, or 0
}

func (e *ExitError) Error() string {
	switch {
	case e.Rank < 0:
		return "stopped by " + SignalName(e.Signal)
	case e.Signal != 0:
		return fmt.Sprintf("rank %d was ended by %s", e.Rank, SignalName(e.Signal))
	}
	return fmt.Sprintf("rank %d ended with exit code %d", e.Rank, e.Code)
}

// Result is the status of one rank.
type Result struct {
	Rank     int
	Pid      int // 0 if it does not run
	Restarts int
	Code     int            // the last exit code, or 128 + the signal's number
	Signal   syscall.Signal // the signal that caused the last exit, or 0
	Ended    bool           // false if it runs, waits for its restart, or was never started
	Duration time.Duration  // from its first start to its last end, or until now
}

// Launcher starts and watches the ranks of this host. Ranks are named by their number in the whole group. All methods
// may be called from any goroutine.
type Launcher struct {
	cfg     Config
	server  *rendezvous.Server // nil if another launcher or program serves the rendezvous
	store   rendezvous.Store
	remote  *remoteStore // the store, if another launcher or program serves it
	url     string       // for SERRY_RENDEZVOUS
	nodes   *nodes       // nil for one node
	events  *events
	printer *printer
	logs    []*logFile // indexed by local rank; nil without LogDir
	reports string     // directory of the ranks' join reports; empty with RestartAll

	life    context.Context // ends when the launcher is stopped or closed
	endLife context.CancelFunc

	mu       sync.Mutex
	ranks    []*rank
	active   int        // ranks that run or wait for their restart
	idle     *sync.Cond // signalled when active becomes 0
	stopping int        // how often Stop was called
	stopped  syscall.Signal
	killer   *time.Timer // kills the remaining ranks after the grace period
	failed   *ExitError  // with RestartAll, the failure that has ended the last round
	ended    bool        // a rank on any node had ended permanently when the rendezvous was last asked
	instance string      // the last seen instance of the rendezvous; empty while it is down
	round    round       // used only with RestartAll
	broken   error       // why the ranks could not be started together
	tasks    sync.WaitGroup
}

// New validates cfg, and starts or connects to the rendezvous. It starts no ranks. The caller must close the Launcher. An invalid cfg gives
// a [*UsageError] or a [*StartError].
func New(ctx context.Context, cfg Config) (*Launcher, error) {
	if err := cfg.fill(); err != nil {
		return nil, err
	}
	l := &Launcher{cfg: cfg}
	l.idle = sync.NewCond(&l.mu)
	if err := l.openStore(ctx); err != nil {
		return nil, err
	}
	for i := range cfg.Ranks {
		l.ranks = append(l.ranks, &rank{index: l.cfg.Node*cfg.Ranks + i})
	}
	if cfg.LogDir != "" {
		if err := os.MkdirAll(cfg.LogDir, 0o755); err != nil {
			cfg.Log.Warn("cannot create the log directory; running without log files", "err", err)
		} else {
			for _, r := range l.ranks {
				l.logs = append(l.logs, openLog(cfg.LogDir, r.index, cfg.Log))
			}
		}
	}
	l.printer = &printer{log: cfg.Log}
	l.printer.to[0], l.printer.to[1] = cfg.Stdout, cfg.Stderr
	l.events = newEvents(cfg.OnEvent)
	l.life, l.endLife = context.WithCancel(context.Background())
	if l.nodes != nil {
		l.nodes.watch(&l.tasks, func() { l.stop(syscall.SIGTERM, "a rank of another node failed", false) })
	}
	if cfg.Founding != nil {
		l.tasks.Go(func() { l.watchStartup(l.life.Done()) })
	}
	if l.remote != nil {
		l.tasks.Go(l.watchStore)
	}
	if cfg.Evicted != nil && cfg.MaxRestarts != 0 && !cfg.RestartAll {
		l.tasks.Go(l.watchHung)
	}
	l.makeReports()
	return l, nil
}

func (l *Launcher) openStore(ctx context.Context) (err error) {
	addr := l.cfg.Rendezvous
	if l.cfg.serves() {
		if l.server, err = serve(ctx, &l.cfg); err != nil {
			return err
		}
	}
	if l.server != nil {
		l.store, l.url, l.instance = l.server.Store(), l.server.URL(), ownInstance
		if l.cfg.Nodes > 1 { // use the configured address, as the other nodes do
			l.url = "tcp://" + addr
		}
	} else {
		l.url = addr
		if !l.cfg.externalRendezvous() {
			l.url = "tcp://" + addr
		}
		if l.remote, err = openRemote(ctx, l.url, &l.cfg); err != nil {
			return err
		}
		l.store, l.instance = l.remote, l.remote.check(ctx)
	}
	if l.cfg.Nodes == 1 {
		return nil
	}
	if l.nodes, err = registerNode(ctx, l.store, &l.cfg); err != nil {
		_ = l.closeStore()
	}
	return err
}

func (l *Launcher) closeStore() error {
	err := l.store.Close()
	if l.server != nil {
		err = errors.Join(err, l.server.Close())
	}
	return err
}

// Store returns the launcher's connection to the rendezvous. It is valid until Close.
func (l *Launcher) Store() rendezvous.Store { return l.store }

// URL returns the URL of the rendezvous, which the ranks get in SERRY_RENDEZVOUS.
func (l *Launcher) URL() string { return l.url }

// RunID returns the run id, which the ranks get in TORCHELASTIC_RUN_ID.
func (l *Launcher) RunID() string { return l.cfg.RunID }

// StartAll starts every rank of this host. If one cannot be started, it stops the others and returns a [*StartError]. With
// Config.RestartAll, the ranks start in the background once all nodes are ready, and Wait returns such errors.
func (l *Launcher) StartAll() error {
	if l.cfg.RestartAll {
		l.startRounds()
		return nil
	}
	for _, r := range l.ranks {
		if err := l.Start(r.index); err != nil {
			l.stop(syscall.SIGKILL, "not all ranks could be started", false)
			return err
		}
	}
	return nil
}

// Start starts a rank that is not running. A rank that ran before rejoins its group.
func (l *Launcher) Start(index int) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	r, err := l.rank(index)
	switch {
	case err != nil:
		return err
	case l.stopping > 0:
		return fmt.Errorf("rank %d: %w", index, ErrStopping)
	case r.state == waiting && r.timer.Stop(): // do the scheduled restart now
	case r.state == resting:
		l.active++
	default:
		return fmt.Errorf("rank %d is already running", index)
	}
	if err := l.begin(r); err != nil {
		l.rest(r)
		return err
	}
	return nil
}

// Kill sends sig to a rank's process, but not to its children. If the rank is not running, the error wraps os.ErrProcessDone.
func (l *Launcher) Kill(index int, sig syscall.Signal) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	r, err := l.rank(index)
	if err != nil {
		return err
	}
	if r.state != running {
		return fmt.Errorf("rank %d: %w", index, os.ErrProcessDone)
	}
	return r.cmd.Process.Signal(sig)
}

// Pid returns the process id of a rank, 0 if it does not run.
func (l *Launcher) Pid(index int) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	if r, err := l.rank(index); err == nil {
		return r.pid()
	}
	return 0
}

func (l *Launcher) rank(index int) (*rank, error) {
	first := l.ranks[0].index
	if index < first || index >= first+len(l.ranks) {
		return nil, fmt.Errorf("rank %d: this launcher has ranks %d to %d", index, first, first+len(l.ranks)-1)
	}
	return l.ranks[index-first], nil
}

// Stop sends sig to every rank and its children, and SIGKILL to those that are left after the grace period. A second call sends SIGKILL at
// once. No rank is started or restarted after the first call.
func (l *Launcher) Stop(sig syscall.Signal) { l.stop(sig, "the launcher got "+SignalName(sig), true) }

// stop implements Stop. itself is true if the launcher was told to stop, and false if a failure stops it. A failure has no effect on a
// launcher that is already stopping.
func (l *Launcher) stop(sig syscall.Signal, reason string, itself bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.stopping > 0 && !itself {
		return
	}
	l.endLife()
	l.stopping++
	if l.stopping > 1 {
		l.killAll()
		return
	}
	if itself {
		l.stopped = sig
	}
	for _, r := range l.ranks {
		if r.state == waiting && r.timer.Stop() {
			l.rest(r)
		}
	}
	if !slices.ContainsFunc(l.ranks, func(r *rank) bool { return r.state != resting }) {
		return
	}
	l.signalAll(sig, reason)
}

// signalAll sends sig to every rank, and SIGKILL to those that are left after the grace period. l.mu is held.
func (l *Launcher) signalAll(sig syscall.Signal, reason string) {
	l.events.emit(Event{Kind: Stopping, Rank: -1, Signal: sig, Reason: reason})
	var signalled []*exec.Cmd
	for _, r := range l.ranks {
		if r.state == running {
			r.graceEnds = time.Now().Add(l.cfg.Grace)
			r.signalGroup(sig)
			signalled = append(signalled, r.cmd)
		}
	}
	if l.killer != nil {
		l.killer.Stop()
	}
	l.killer = time.AfterFunc(l.cfg.Grace, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		for _, r := range l.ranks {
			if r.state == running && slices.Contains(signalled, r.cmd) { // spare a process that was started after the signal
				r.signalGroup(syscall.SIGKILL)
			}
		}
	})
}

// killAll sends SIGKILL to all running ranks. l.mu is held.
func (l *Launcher) killAll() {
	for _, r := range l.ranks {
		if r.state == running {
			r.signalGroup(syscall.SIGKILL)
		}
	}
}

// Wait returns when no rank is running or waiting for a restart. The error is nil if the last exit code of every rank is 0. Otherwise it is
// an [*ExitError] or, with Config.RestartAll, the reason why the ranks could not be started.
func (l *Launcher) Wait() (err error) {
	l.mu.Lock()
	for l.active > 0 {
		l.idle.Wait()
	}
	code := 0
	if l.broken != nil && l.stopped == 0 {
		err, code = l.broken, 1
		if e, ok := errors.AsType[*StartError](err); ok {
			code = e.Code
		}
	} else if e := l.outcome(); e != nil {
		err, code = e, e.Code
	}
	l.mu.Unlock()
	l.events.emit(Event{Kind: Finished, Rank: -1, Code: code})
	l.events.flush()
	return err
}

// outcome returns the error of the whole run, or nil if it succeeded. l.mu is held.
func (l *Launcher) outcome() *ExitError {
	if l.stopped != 0 {
		return &ExitError{Rank: -1, Code: 128 + int(l.stopped), Signal: l.stopped}
	}
	if l.failed != nil {
		if r, err := l.rank(l.failed.Rank); err == nil && r.result.Code != 0 {
			return l.failed
		}
	}
	return l.firstFailure()
}

// Results returns the current status of each rank of this host.
func (l *Launcher) Results() []Result {
	l.mu.Lock()
	defer l.mu.Unlock()
	results := make([]Result, len(l.ranks))
	for i, r := range l.ranks {
		results[i] = r.report()
	}
	return results
}

// Linger waits until the ranks of all other nodes have ended, because they may need the rendezvous. It returns at once if this launcher
// does not serve it. It does not wait for a node that has been silent for 10 s, or that never arrived.
func (l *Launcher) Linger(ctx context.Context) error {
	if l.nodes == nil || l.server == nil {
		return nil
	}
	return l.nodes.linger(ctx)
}

// Close kills the ranks that are still running, and stops the rendezvous if this launcher serves it.
func (l *Launcher) Close() error {
	l.mu.Lock()
	l.stopping += 2
	l.endLife()
	for _, r := range l.ranks {
		if r.state == waiting && r.timer.Stop() {
			l.rest(r)
		}
	}
	l.killAll()
	for l.active > 0 {
		l.idle.Wait()
	}
	if l.killer != nil {
		l.killer.Stop()
	}
	l.mu.Unlock()
	if l.nodes != nil {
		l.nodes.leave()
	}
	l.tasks.Wait()
	l.events.close()
	for _, log := range l.logs {
		log.close()
	}
	l.removeReports()
	return l.closeStore()
}
