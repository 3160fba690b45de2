// Package pool supervises the worker processes of the demo and the server. It starts them through internal/cluster/launch, sends all of
// them the same ordered log of commands, and passes their output and their exits to callbacks.
//
// A worker is this program, run as `PROGRAM worker JOB`. It exits when its connection to the pool closes, so no worker outlives the
// supervisor, even if the supervisor is killed.
package pool

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/cluster/launch"
)

// Config says what to run. The callbacks are called from the pool's goroutines. OnExit is called after the process's last line of output
// has been delivered.
type Config struct {
	Ranks  int
	Links  string   // auto or tcp
	Env    []string // added to the workers' environment
	Job    any      // passed as JSON to Connect in each worker
	OnLine func(json []byte)
	OnLog  func(line string) // gets each line of a worker's stderr, prefixed with its rank
	OnExit func(launch.Event)
}

// envelope is the JOB argument on a worker's command line, as JSON.
type envelope struct {
	Log string // the address of the command log
	Job json.RawMessage
}

// Pool is a set of worker processes with a rendezvous of their own. Its methods may be called from any goroutine.
type Pool struct {
	*Log
	launcher *launch.Launcher
	unhook   func() bool
}

// New returns a pool in which no worker runs yet. The end of ctx kills all workers. The pool must be closed.
func New(ctx context.Context, cfg Config) (*Pool, error) {
	exe, err := os.Executable()
	if err != nil {
		return nil, err
	}
	job, err := json.Marshal(cfg.Job)
	if err != nil {
		return nil, err
	}
	log, err := listen()
	if err != nil {
		return nil, err
	}
	arg, _ := json.Marshal(envelope{log.listener.Addr().String(), job}) // job is valid JSON
	l, err := launch.New(ctx, launch.Config{
		Command: []string{exe, "worker", string(arg)}, Env: append(os.Environ(), cfg.Env...), Ranks: cfg.Ranks,
		RankEnv: func(int, int) []string { return []string{"SERRY_LINKS=" + cfg.Links} },
		Stdout: lineFunc(func(line []byte) {
			_, text, _ := bytes.Cut(line, []byte("] "))
			cfg.OnLine(text)
		}),
		Stderr: lineFunc(func(line []byte) { cfg.OnLog(strings.TrimSpace(string(line))) }),
		OnEvent: func(e launch.Event) {
			if e.Kind == launch.Exited {
				cfg.OnExit(e)
			}
		},
	})
	if err != nil {
		log.close()
		return nil, err
	}
	log.serve(l.RunID())
	return &Pool{log, l, context.AfterFunc(ctx, func() { l.Stop(syscall.SIGKILL) })}, nil
}

// lineFunc adapts a function to io.Writer. The launcher writes one whole line in each call.
type lineFunc func([]byte)

func (f lineFunc) Write(b []byte) (int, error) {
	f(b)
	return len(b), nil
}

// Start starts the first process of a rank, or a replacement once OnExit has reported the previous process. It returns the process id,
// which is 0 if the process has exited already.
func (p *Pool) Start(rank int) (pid int, err error) {
	if err := p.launcher.Start(rank); err != nil {
		return 0, err
	}
	return p.launcher.Pid(rank), nil
}

// Kill sends SIGKILL to a rank. The error is os.ErrProcessDone if it is not running.
func (p *Pool) Kill(rank int) error { return p.launcher.Kill(rank, syscall.SIGKILL) }

// Close kills all workers and waits for them to exit. It must not be called from a callback.
func (p *Pool) Close() {
	p.unhook()
	_ = p.launcher.Close()
	p.Log.close()
}

// MaxAttempts is the number of consecutive processes of one rank that may exit before serving, after which a supervisor gives up.
const MaxAttempts = 5

// Member is what a supervisor knows about the latest process of a rank.
type Member struct {
	Started time.Time
	Served  bool // it has completed a step
	Ended   bool
}

// AllGone reports whether no process is left that a replacement could join. founded is the time of the group's first
// step, and zero before it.
func AllGone(members []Member, founded time.Time) bool {
	for _, m := range members {
		if !m.Ended && (m.Served || m.Started.Before(founded)) {
			return false
		}
	}
	return !founded.IsZero()
}

// ExitError describes how a process ended.
func ExitError(e launch.Event) error {
	return &launch.ExitError{Rank: e.Rank, Code: e.Code, Signal: e.Signal}
}

// GaveUp returns the error for a rank whose last MaxAttempts processes all exited before they served. e is the last of those exits.
func GaveUp(e launch.Event) error {
	return fmt.Errorf("%w; %d processes of rank %d ended before they served", ExitError(e), MaxAttempts, e.Rank)
}
