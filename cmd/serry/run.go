package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/cluster/launch"
	"github.com/serry-project/serry/internal/observe/exits"
	"github.com/serry-project/serry/internal/observe/status/probe"
	"github.com/serry-project/serry/witness/etcd"
)

const runHelp = `Start N copies of a program as the ranks of one world, and serve the rendezvous where they find each other. The
rendezvous speaks serry's protocol and that of torch's TCPStore on one port.

A PROGRAM that ends in .py runs under SERRY_PYTHON, else the Python that pip installed this command for, else python3.
torchrun's flags work too: --nproc-per-node, --rdzv-endpoint, --rdzv-id and --shutdown-timeout are other names for
--ranks, --rdzv, --run-id and --grace, and every flag may use underscores. torchrun's flags that are not listed below
are ignored with a warning.

Each rank gets the variables that torchrun sets (RANK, LOCAL_RANK, WORLD_SIZE, MASTER_ADDR, MASTER_PORT, OMP_NUM_THREADS
and so on) and SERRY_RENDEZVOUS.

Failures
  A rank that fails is restarted up to --max-restarts times and rejoins the world while the others keep running. If all
  ranks have failed, they start a new world. A rank that exits with code 0 is done. If a rank ends for good before the
  world has started, the others are stopped. A rank that could not join because the world ended, or because the
  rendezvous was lost, is restarted without counting. If the other ranks finish before a replacement has joined, it is
  stopped, and the rank keeps the exit code with which it was lost.

  A rank that hangs or is stopped is evicted by the others. If it has a restart left, and no call has returned the
  eviction to its program after --grace, it is killed and restarted.

  A program that never calls Boundary cannot admit a replacement. With --restart-all, a failure stops the ranks of all
  nodes and starts them again in a new world, as torchrun does. --max-restarts then counts for the whole job.

Input
  If the launcher starts in the foreground of a terminal, the ranks share its input, so a debugger works: breakpoint()
  on one rank, or torch.distributed.breakpoint(). Otherwise they get no input. The others evict a rank that is stopped
  in a debugger for longer than their timeout.

Signals
  Ctrl-C, SIGTERM and SIGHUP are forwarded to all ranks. Ranks still running after --grace, or after a second Ctrl-C,
  are killed. SIGUSR1 and SIGUSR2 are forwarded to the ranks that catch them, and stop nothing.

Several hosts
  Run the same command on each host, with --nnodes, that host's --node-rank, the --rdzv of node 0, and a --run-id that
  no other job has. The other nodes wait a minute for node 0, and another minute for each of --max-restarts. To bring a
  host back, run its command again. While the rendezvous is down, a host can replace a rank only if another of its
  ranks is alive.

  With --nnodes MIN:MAX, the hosts with a --node-rank below MIN start the job. The others join it at any time, at a
  Boundary. No rank is restarted or renumbered for that. To remove a host, send its launcher SIGTERM: a program that
  drains then does so, unless fewer than MIN hosts' ranks would be left.

  A new world starts only when the processes of the old one are known to have exited. If hosts can come back at other
  addresses, that is never known: use --stateless if the job has no state that two worlds could damage.

Exit codes (with --nnodes, each launcher reports its own ranks)
  0              every rank exited with 0
  the rank's     of the ranks that failed for good, the one that the others lost first (128 + N for signal N)
  130, 143, 129  stopped by Ctrl-C, SIGTERM or SIGHUP (128 + N for one of --signals-to-handle)
  127, 126       PROGRAM was not found, or cannot be executed
  2              wrong command line
  1              another failure of the launcher`

const runExample = `  serry run -n 4 -- ./worker --steps 100
  serry run --nproc-per-node 8 --max-restarts 3 train.py
  serry run -n 8 --nnodes 2 --node-rank 1 --rdzv node0:29500 --run-id job1 -- ./worker
  srun --nodes 4 --ntasks-per-node 1 --no-kill serry run --slurm -n 8 --max-restarts 3 train.py`

// runFlags holds the flags of serry run, and the launcher's configuration that is built from them.
type runFlags struct {
	launch.Config
	json, color string
	witness     string
	tag, quiet  bool
	slurm       bool
	stopSignals []os.Signal // signals that stop the job, besides SIGINT, SIGTERM and SIGHUP
	torchrun    torchrunFlags
	warnings    []string // warnings about flags that are ignored
	notice      string   // printed at the start: the flags that a user needs to bring a node back
}

func runCommand() *cobra.Command {
	f := &runFlags{}
	cmd := &cobra.Command{
		Use:     "run [flags] [--] PROGRAM [ARGUMENT]...",
		Short:   "Start ranks and restart those that fail",
		Long:    runHelp,
		Example: runExample,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				return errors.New("missing the program to run, as in: serry run -n 4 -- ./program")
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if err := f.torchrun.apply(f, cmd.Flags()); err != nil {
				return &exitCode{exitUsage, err}
			}
			if err := f.applySlurm(cmd.Flags(), knob.Getenv); err != nil {
				return &exitCode{exitUsage, err}
			}
			if f.Command, err = f.torchrun.command(args); err != nil {
				return err
			}
			return f.run(cmd.OutOrStdout(), cmd.ErrOrStderr())
		},
	}
	flags := cmd.Flags()
	flags.SetInterspersed(false) // flags after the program are the program's
	flags.SortFlags = false
	f.Ranks, f.Nodes = 1, 1
	flags.VarP(ranksValue{&f.Ranks}, "ranks", "n", "number of ranks on this host (also --nproc-per-node)")
	flags.Var(nodesValue{&f.MinNodes, &f.Nodes}, "nnodes", "number of hosts, or MIN:MAX for a job that grows and shrinks")
	flags.IntVar(&f.Node, "node-rank", 0, "index of this host, from 0")
	flags.StringVar(&f.Rendezvous, "rdzv", "", "host:port where node 0 serves the rendezvous, or tcp://host:port of one that\n"+
		"is already running (default: a free port on 127.0.0.1)")
	flags.StringVar(&f.RunID, "run-id", "", "separates jobs that share a rendezvous (default: the --rdzv of node 0, or random)")
	flags.BoolVar(&f.slurm, "slurm", false, "under srun with one task on each node: take --nnodes and --node-rank from Slurm,\n"+
		"and also --rdzv and --run-id unless they are given")
	flags.StringVar(&f.witness, "witness", "", "etcd://host:2379 of an etcd that breaks the tie when exactly half of the\n"+
		"ranks are lost (sets SERRY_WITNESS)")
	flags.IntVar(&f.MaxRestarts, "max-restarts", 0, "how many times each failed rank is restarted; -1 for no limit")
	flags.BoolVar(&f.RestartAll, "restart-all", false, "when a rank fails, restart the ranks of all nodes together, as torchrun does")
	flags.BoolVar(&f.Stateless, "stateless", false, "start a new world when every rank is waiting and reaches no member, even if\n"+
		"members may still be running on hosts that cannot be reached")
	durationFlag(flags, &f.Backoff, "backoff", launch.DefaultBackoff, "delay before a rank's first restart; doubles with each restart")
	durationFlag(flags, &f.BackoffMax, "backoff-max", launch.DefaultBackoffMax, "longest delay; a rank that ran for longer resets its delay")
	flags.BoolVar(&f.FailFast, "fail-fast", false, "stop all ranks when one has failed and will not be restarted")
	durationFlag(flags, &f.Grace, "grace", launch.DefaultGrace, "time between a forwarded signal, or an eviction that a rank does not notice, and\nSIGKILL; 0 kills at once")
	flags.StringVar(&f.LogDir, "log-dir", "", "also write each rank's output to rank-N.log in this directory")
	flags.StringVar(&f.json, "json", "", "write start, exit and restart events to this file as JSON lines")
	flags.BoolVar(&f.tag, "tag", true, "prefix each output line with its rank. If the launcher is killed, later output\n"+
		"is lost, and programs that do not use serry get SIGPIPE. With --tag=false,\nranks write directly to the launcher's output")
	flags.StringVar(&f.color, "color", "auto", "color the rank prefixes: auto (on a terminal), always or never")
	flags.BoolVarP(&f.quiet, "quiet", "q", false, "do not print restarts or the final summary")
	f.torchrun.register(f, flags)
	groupFlags(cmd,
		flagGroup{"Ranks and restarts", "ranks max-restarts restart-all stateless fail-fast grace backoff backoff-max"},
		flagGroup{"Several hosts", "nnodes node-rank rdzv run-id slurm witness"},
		flagGroup{"Output", "log-dir json tag color quiet local-ranks-filter redirects tee"},
		flagGroup{"As in torchrun", "module no-python master-addr master-port rdzv-backend standalone role signals-to-handle monitor-interval start-method"})
	return cmd
}

func (f *runFlags) run(stdout, stderr io.Writer) (err error) {
	if err := f.check(); err != nil {
		return &exitCode{exitUsage, err}
	}
	f.Color = f.color == "always" || f.color == "auto" && isTerminal(stdout)
	f.Untagged, f.Env = !f.tag, os.Environ()
	if f.witness != "" {
		f.Env = append(f.Env, knob.Witness.Name()+"="+f.witness)
	}
	f.Stdout, f.Stderr, f.Invitations, f.Founding = stdout, stderr, probe.Invitations, probe.Founding
	f.Evicted, f.Terminal = probe.Evicted, launch.ForegroundTerminal(os.Stdin)
	if f.tag {
		mu := &sync.Mutex{} // shared by stdout and stderr, which may be the same terminal
		f.Stdout, f.Stderr = lockedWriter{mu, stdout}, lockedWriter{mu, stderr}
	}
	say := f.Stderr
	if f.quiet {
		say = io.Discard
	}
	f.Log = logger(f.Stderr)
	watcher := exits.Watch(f.Log)
	defer watcher.Close()
	f.Env = append(f.Env, watcher.Env())
	for _, warning := range f.warnings {
		f.Log.Warn(warning)
	}

	if f.notice != "" {
		fmt.Fprintf(say, "serry: %s\n", f.notice)
	}

	var events *os.File
	onEvent := func(e launch.Event) { printEvent(say, e, &f.Config) }
	if f.json != "" {
		if events, err = os.OpenFile(f.json, os.O_WRONLY|os.O_CREATE, 0o644); err != nil {
			return fmt.Errorf("--json: %w", err)
		}
		defer func() { _ = events.Close() }()
		lines := launch.JSONLines(events, f.Log)
		f.OnEvent = func(e launch.Event) { lines(e); onEvent(e) }
	} else {
		f.OnEvent = onEvent
	}

	s := catch(f.stopSignals...)
	defer s.release()
	l, err := launch.New(s.ctx, f.Config)
	if err != nil {
		if sig := s.first(); sig != 0 {
			return &exitCode{128 + int(sig), nil}
		}
		return err
	}
	s.deliver(l)
	s.forward(l)
	if events != nil {
		_ = events.Truncate(0) // only now that the run starts; fails harmlessly for a pipe or a terminal
	}
	if err = l.StartAll(); err != nil {
		_ = l.Wait()
		return errors.Join(err, l.Close())
	}
	err = l.Wait()
	if !f.quiet {
		summary(say, l.Results(), err)
	}
	_ = l.Linger(s.ctx) // a signal ends the wait
	closeErr := l.Close()
	var failed *launch.ExitError
	if errors.As(err, &failed) {
		return &exitCode{failed.Code, closeErr}
	}
	return errors.Join(err, closeErr)
}

// check returns an error for each invalid flag. It also replaces durations of 0, which launch.Config would take for its defaults.
func (f *runFlags) check() error {
	var bad []error
	want := func(ok bool, flag string, value any, want string, a ...any) bool {
		if !ok {
			bad = append(bad, fmt.Errorf("%s %v: want %s", flag, value, fmt.Sprintf(want, a...)))
		}
		return ok
	}
	want(slices.Contains([]string{"auto", "always", "never"}, f.color), "--color", f.color, "auto, always or never")
	ranks := want(1 <= f.Ranks && f.Ranks <= slots.Max, "--ranks", f.Ranks, "at least 1, at most %d", slots.Max)
	if want(f.Nodes >= 1, "--nnodes", f.Nodes, "at least 1") {
		want(0 <= f.Node && f.Node < f.Nodes, "--node-rank", f.Node, "a number from 0 to %d, because --nnodes is %s", f.Nodes-1, nodesValue{&f.MinNodes, &f.Nodes})
		want(!ranks || f.Nodes <= slots.Max/f.Ranks, "--nnodes", f.Nodes, "at most %d with --ranks %d: a world has at most %d ranks", slots.Max/max(f.Ranks, 1), f.Ranks, slots.Max)
	}
	want(f.MaxRestarts >= launch.Unlimited, "--max-restarts", f.MaxRestarts, "a number from 0, or %d for no limit", launch.Unlimited)
	want(f.Grace >= 0, "--grace", f.Grace, "a duration of 0 or more")
	if want(f.Backoff >= 0, "--backoff", f.Backoff, "a duration of 0 or more") {
		want(f.BackoffMax >= f.Backoff, "--backoff-max", f.BackoffMax, "at least --backoff (%v)", f.Backoff)
	}
	if strings.HasPrefix(f.witness, "etcd") { // the program may support other kinds of witness
		if _, err := etcd.Parse(f.witness); err != nil {
			bad = append(bad, fmt.Errorf("--witness: %w", err))
		}
	}
	bad = append(bad, knob.Check()...) // every rank would refuse these values
	bad = append(bad, keyfile.CheckForRanks())
	for _, d := range []*time.Duration{&f.Grace, &f.Backoff, &f.BackoffMax} {
		if *d == 0 {
			*d = 1 // 1 ns, because 0 selects the default in a Config
		}
	}
	return errors.Join(bad...)
}

// printEvent prints the launcher's decisions for the user: restarting a rank, giving up on it, or stopping the job.
func printEvent(w io.Writer, e launch.Event, cfg *launch.Config) {
	switch e.Kind {
	case launch.Restarting:
		which := fmt.Sprintf("restart %d", e.Used)
		if cfg.MaxRestarts != launch.Unlimited {
			which += fmt.Sprintf(" of %d", cfg.MaxRestarts)
		}
		switch {
		case e.Rank < 0:
			fmt.Fprintf(w, "serry: all ranks: %s in %v\n", which, e.Delay)
		case e.Reason != "":
			fmt.Fprintf(w, "serry: rank %d: %s; %s, so the restart in %v is not counted\n", e.Rank, howEnded(e.Code, e.Signal), e.Reason, e.Delay)
		default:
			fmt.Fprintf(w, "serry: rank %d: %s; %s in %v\n", e.Rank, howEnded(e.Code, e.Signal), which, e.Delay)
		}
	case launch.GaveUp:
		if cfg.RestartAll {
			fmt.Fprintf(w, "serry: %s\n", cmp.Or(e.Reason, fmt.Sprintf("not restarting the job (--max-restarts is %d)", cfg.MaxRestarts)))
			return
		}
		why := fmt.Sprintf("not restarting it (--max-restarts is %d)", cfg.MaxRestarts)
		if !cfg.FailFast && cfg.Ranks*cfg.Nodes > 1 {
			why += "; use --fail-fast to stop the other ranks too"
		}
		fmt.Fprintf(w, "serry: rank %d: %s; %s\n", e.Rank, howEnded(e.Code, e.Signal), cmp.Or(e.Reason, why))
	case launch.Stopping:
		fmt.Fprintf(w, "serry: stopping all ranks: %s\n", e.Reason)
	}
}

func howEnded(code int, sig syscall.Signal) string {
	if sig != 0 {
		return "ended by " + launch.SignalName(sig)
	}
	return fmt.Sprintf("exit code %d", code)
}

func summary(w io.Writer, results []launch.Result, outcome error) {
	for _, r := range results {
		restarts := fmt.Sprintf("%d restarts", r.Restarts)
		if r.Restarts == 1 {
			restarts = "1 restart"
		}
		how := "not started"
		if r.Ended {
			how = howEnded(r.Code, r.Signal)
		}
		fmt.Fprintf(w, "serry: rank %d: %s, %s, %v\n", r.Rank, how, restarts, r.Duration.Round(time.Millisecond))
	}
	if e, ok := errors.AsType[*launch.ExitError](outcome); ok && e.Rank >= 0 && len(results) > 1 {
		fmt.Fprintf(w, "serry: the first failure: %v\n", e)
	}
}

// logger returns a logger for a terminal. It omits timestamps, because the messages appear amid the output that they refer to.
func logger(w io.Writer) *slog.Logger {
	return slog.New(slog.NewTextHandler(w, &slog.HandlerOptions{ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.TimeKey {
			return slog.Attr{}
		}
		return a
	}}))
}

func isTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	st, err := f.Stat()
	return err == nil && st.Mode()&os.ModeCharDevice != 0 && f.Name() != os.DevNull
}
