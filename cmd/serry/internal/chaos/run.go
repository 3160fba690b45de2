package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
)

// Config describes the worlds and the faults of a run.
type Config struct {
	Ranks    int
	Hosts    int // the number of network namespaces; with 1, the ranks use this host's network
	Faults   int
	Seed     uint64
	Links    string   // shm, tcp, mixed, rdma
	Kinds    []string // the kinds of faults; empty means all
	Points   []string // the fault points at which ranks are killed; empty means all
	Resident int64    // how many bytes of memory each rank touches
	Deadline time.Duration
	Frames   bool   // in every second world, delay frames and report links as full
	GPU      bool   // collectives, messages and ep use GPU memory
	PerWorld int    // the number of faults after which a new world starts
	Command  string // the command line, for the report

	spare int  // hosts without ranks
	brief bool // for tests: smaller sums and shorter faults
}

// Defaults are those of serry chaos.
func Defaults() Config {
	return Config{Ranks: 4, Hosts: 1, Faults: 1000, Seed: 1, Links: "shm", Deadline: 2 * time.Second, PerWorld: 25, Frames: true}
}

// Options say how a run starts its ranks, and where its output goes.
type Options struct {
	// Self is a command line that calls Rank with one further argument.
	Self []string
	// Tagged is set if Self was built with fault points.
	Tagged bool
	// Progress receives progress messages, unless it is nil.
	Progress io.Writer
	// Keep is the directory in which the histories of worlds with violations are saved.
	Keep string

	env func(rank int) []string // returns further environment variables for a rank
}

// runner is the state of one run. It has one world at a time.
type runner struct {
	ctx      context.Context
	o        Options
	cfg      Config
	res      *Result
	rng      *rand.Rand
	progress *progress.Line
	net      *harness.Network
	rdma     *rdmaRun // nil unless the links are RDMA

	w         *World
	worlds    int
	checked   int            // the number of faults in worlds that have been checked
	failed    error          // why the current world cannot continue
	delayed   bool           // the members have begun to delay a rank that they often evict, so the next fault needs a new world
	turn      int            // the index of the next target
	unreached map[target]int // how often in a row no rank reached a target
	missed    int            // the number of attempts in which the victim did not reach its fault point
	touch     int64          // how many more bytes a victim touches before it dies
	after     func(run *history.Run)
	edit      func(a *RankArgs)       // changes the arguments of every rank
	env       func(rank int) []string // returns further environment variables for a rank
}

// frameFaults is a script that sometimes delays a frame, or reports a link as full.
const frameFaults = "(full (kind data p2p) (chance 0.02)) (delay 2ms (every 53)) (delay 1ms recv (every 71))"

// errBroken means that the current world cannot continue. A violation has been recorded with the reason.
var errBroken = errors.New("chaos: the world has failed")

// Run injects random faults into worlds, and checks the histories of their ranks. If it ends early, it returns the partial result with the
// error.
func Run(ctx context.Context, o Options, cfg Config) (*Result, error) {
	if err := cfg.check(); err != nil {
		return nil, err
	}
	r, err := newRunner(ctx, o, cfg, "chaos")
	if err != nil {
		return nil, err
	}
	defer r.close()
	kinds := r.kinds()
	if len(kinds) == 0 {
		return nil, fmt.Errorf("chaos: none of these faults is possible with these ranks, hosts, links and binary: %s", strings.Join(cfg.Kinds, ","))
	}
	err = r.drawn(kinds)
	r.noteUnreached()
	return r.result(err), err
}

// drawn injects random faults of the given kinds, until the run has had enough.
func (r *runner) drawn(kinds []kind) error {
	mapped := 0
	defer func() { r.res.atMost(stillMapped, 0, float64(mapped), "") }()
	for idle := 0; r.res.Faults < r.cfg.Faults; {
		before := r.res.Faults
		err := r.world()
		for i := 0; err == nil && !r.delayed && i < r.cfg.PerWorld && r.res.Faults < r.cfg.Faults; i++ {
			err = r.inject(kinds[r.pick(kinds)])
			r.progress.Say("chaos: %d of %d faults, %d violations, world %d", r.res.Faults, r.cfg.Faults, r.res.Violations, r.worlds)
		}
		if err == nil {
			var n int
			n, err = r.deadSegments()
			mapped += n
		}
		if err != nil && !errors.Is(err, errBroken) {
			return err
		}
		if err := r.endWorld(); err != nil {
			return err
		}
		idle++
		if r.res.Faults > before {
			idle = 0
		} else if idle == 5 {
			return fmt.Errorf("chaos: could not inject a fault in %d worlds; last error: %w", idle, cmp.Or(r.failed, errors.New("no rank reached its fault point")))
		}
	}
	return nil
}

// result completes the run's result. err is why the run ended early, or nil.
func (r *runner) result(err error) *Result {
	if err != nil {
		r.res.Ended = err.Error()
		if errors.Is(err, context.Canceled) {
			r.res.Ended = "interrupted"
		}
		if n := r.res.Faults - r.checked; n > 0 {
			r.res.Ended += fmt.Sprintf("; the last %d faults were not checked", n)
		}
	}
	if r.rdma != nil {
		r.rdma.report(r.res)
	}
	r.res.end()
	return r.res
}

// noteUnreached lists the fault points that no rank has reached.
func (r *runner) noteUnreached() {
	var ts []string
	for t, n := range r.unreached {
		if n >= misses {
			ts = append(ts, t.String())
		}
	}
	slices.Sort(ts)
	if len(ts) > 0 {
		r.res.note("fault points that no rank reached: %s", strings.Join(ts, ", "))
	}
}

func newRunner(ctx context.Context, o Options, cfg Config, name string) (*runner, error) {
	r := &runner{ctx: ctx, o: o, cfg: cfg, rng: rand.New(rand.NewPCG(cfg.Seed, 7)), unreached: map[target]int{}, progress: progress.On(o.Progress)}
	r.res, r.env = newResult(name, &cfg), o.env
	if cfg.Links == "rdma" {
		var err error
		if r.rdma, err = startRDMA(); err != nil {
			return nil, err
		}
	}
	if cfg.Hosts > 1 {
		var err error
		if r.net, err = harness.NewNetwork(cfg.Hosts + cfg.spare); err != nil {
			r.res.note("ran on one host: %v", err)
			r.progress.Keep("chaos: %v: running on loopback", err)
			r.cfg.Hosts, r.res.Hosts = 1, 1
		}
	}
	if !o.Tagged {
		r.res.note("%v", ErrNoFaultpoints)
		r.progress.Keep("%v", ErrNoFaultpoints)
	}
	return r, nil
}

func (r *runner) close() {
	r.progress.Clear()
	if r.w != nil {
		r.w.Close()
	}
	if r.net != nil {
		r.net.Close()
	}
}

// hostOf returns a rank's host. Consecutive ranks share a host.
func (r *runner) hostOf(rank int) int { return rank * r.cfg.Hosts / r.cfg.Ranks }

// world starts the next world. Its program and mode follow from the seed and the world's number.
func (r *runner) world() error {
	r.worlds++
	r.failed, r.delayed = nil, false
	args := RankArgs{Ranks: r.cfg.Ranks, Mode: pg.Mode(r.worlds % 2), Seed: r.cfg.Seed<<16 + uint64(r.worlds), Late: r.cfg.Deadline,
		Pause: time.Millisecond, Resident: r.cfg.Resident, GPU: r.cfg.GPU, Life: r.scaled(10 * time.Minute)}
	if r.cfg.Frames && r.worlds%2 == 0 {
		args.LinkFaults = frameFaults
	}
	if r.rdma != nil { // an emulated machine needs a longer heartbeat limit as well as a longer deadline
		args.Limit = max(time.Second, r.cfg.Deadline/2)
	}
	if r.edit != nil {
		r.edit(&args)
	}
	if args.FromEnv {
		var err error
		if r.env, err = r.torchEnv(); err != nil {
			return err
		}
	}
	var err error
	r.w, err = NewWorld(args, r.launch)
	if err != nil {
		return err
	}
	r.w.Host = r.hostOf
	r.w.Edit = func(a *RankArgs) {
		a.Links = r.links(a.Rank)
		if r.cfg.Hosts > 1 {
			a.Listen = r.net.Hosts[r.hostOf(a.Rank)].IP
		}
	}
	if err := r.w.StartAll(); err != nil {
		return err
	}
	return r.all(nil, func(m *Member) error { return r.begun(m, 30*time.Second) })
}

func (r *runner) links(rank int) string {
	if r.rdma != nil {
		return "rdma"
	}
	if r.cfg.Links == "tcp" || r.cfg.Links == "mixed" && (rank+r.worlds)%2 == 0 {
		return "tcp"
	}
	return "auto"
}

// launch starts a rank.
func (r *runner) launch(rank int, args string) (*harness.Proc, error) {
	var host *harness.Host
	if r.net != nil {
		host = r.net.Hosts[r.hostOf(rank)]
	}
	var env []string
	if r.env != nil {
		env = r.env(rank)
	}
	return r.launchOn(host, fmt.Sprintf("rank %d", rank), args, env...)
}

// launchOn starts a process on a host, or on this one if host is nil. The process ends with this one, because its standard input then
// closes.
func (r *runner) launchOn(host *harness.Host, name, args string, env ...string) (*harness.Proc, error) {
	cmd := exec.Command(r.o.Self[0], append(r.o.Self[1:len(r.o.Self):len(r.o.Self)], args)...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // so that Ctrl-C reaches only this process
	if len(env) > 0 {
		cmd.Env = append(os.Environ(), env...)
	}
	var opts []harness.Option
	if host != nil {
		opts = append(opts, host.In())
	}
	return harness.Spawn(name, cmd, opts...)
}

// all calls f for the current process of each rank, except for the ranks in but.
func (r *runner) all(but []int, f func(m *Member) error) error {
	for rank, m := range r.w.Live {
		if m == nil || slices.Contains(but, rank) {
			continue
		}
		if err := f(m); err != nil {
			return err
		}
	}
	return nil
}

// broken records a violation after which the world cannot continue, and returns errBroken.
func (r *runner) broken(property, format string, a ...any) error {
	if err := r.ctx.Err(); err != nil {
		return err
	}
	text := fmt.Sprintf(format, a...)
	r.progress.Keep("chaos: world %d: VIOLATION: %s", r.worlds, text)
	r.failed = &problem{property, text}
	return errBroken
}

// problem is a violation that the runner has found itself, without the checker.
type problem struct{ property, text string }

func (p *problem) Error() string { return p.text }

func (r *runner) begun(m *Member, d time.Duration) error {
	if err := r.find(m, 0, d, func(line string) bool { return strings.HasPrefix(line, "begins ") }); err != nil {
		return r.broken("P8", "%s could not join: %v", m.Name, err)
	}
	return nil
}

// find waits for a line of a rank's output, or until ctx ends. A rank whose history still grows is slow and not hung, so it gets up to five
// times d.
func (r *runner) find(m *Member, from int, d time.Duration, is func(string) bool) error {
	wrote, d := m.wrote(), r.scaled(d)
	for until, most := time.Now().Add(d), time.Now().Add(5*d); ; {
		at, err := m.Find(from, max(0, min(time.Until(until), 100*time.Millisecond)), is)
		if err == nil || m.Ended() {
			return err
		}
		if now := time.Now(); now.After(until) {
			n := m.wrote()
			if n == wrote || now.After(most) {
				return err
			}
			wrote, until = n, now.Add(d)
		}
		if r.ctx.Err() != nil {
			return r.ctx.Err()
		}
		from = at
	}
}

// wait waits for a process to exit, and reports whether it did so in time.
func (r *runner) wait(m *Member, d time.Duration) bool {
	t := time.NewTimer(r.scaled(d))
	defer t.Stop()
	select {
	case <-m.Done():
		return true
	case <-r.ctx.Done():
	case <-t.C:
	}
	return false
}

// endWorld ends the program, checks it and closes the world.
func (r *runner) endWorld() error {
	w := r.w
	defer func() {
		w.Close()
		r.w = nil
	}()
	if err := r.ctx.Err(); err != nil {
		return err
	}
	if r.rdma != nil && r.failed == nil {
		if err := r.checkRDMALeaks(); err != nil && !errors.Is(err, errBroken) {
			return err
		}
	}
	found := Found{World: r.worlds, Seed: w.Args.Seed}
	var dead []int
	for rank, m := range w.Live {
		if m.killed != 0 || m.Ended() {
			dead = append(dead, rank)
		}
	}
	if r.failed != nil { // the live ranks may never exit by themselves
		for _, m := range w.Live {
			if !m.Ended() {
				m.abandoned = true
				m.Signal(syscall.SIGCONT)
				m.Signal(syscall.SIGQUIT) // prints its goroutines, which are saved with the histories
			}
		}
		for _, m := range w.Live {
			r.wait(m, 3*time.Second)
		}
	}
	var rep *Report
	var err error
	if r.failed == nil {
		rep, err = w.Finish(dead...)
	} else {
		rep, err = w.Check()
	}
	if err != nil {
		return err
	}
	if len(rep.Problems) > 0 || r.failed != nil {
		if r.o.Keep != "" {
			found.Kept = filepath.Join(r.o.Keep, fmt.Sprintf("%s-seed%d-world%d", r.res.Name, r.cfg.Seed, r.worlds))
			if err := w.Keep(found.Kept); err != nil {
				return err
			}
		}
		for _, p := range rep.Problems {
			r.progress.Keep("chaos: world %d: VIOLATION: %s", r.worlds, p)
		}
	}
	if r.failed != nil {
		f := found
		f.Property, f.Text = r.failed.(*problem).property, r.failed.Error()
		r.res.violate(f)
	}
	r.res.take(rep, found)
	for _, m := range w.Ever {
		for _, line := range m.Lines() {
			var n int
			if _, err := fmt.Sscanf(line, "hurt %d", &n); err == nil {
				r.res.Frames += n
			}
		}
	}
	r.checked = r.res.Faults
	r.measure(rep.Run)
	if r.after != nil {
		r.after(rep.Run)
	}
	return nil
}

// measure computes the recovery time of each kill: from kill(2) until the last survivor has completed an operation of a later epoch.
func (r *runner) measure(run *history.Run) {
	for p, m := range r.w.Ever {
		if m.counted == nil || run.Procs[p].Killed == 0 {
			continue
		}
		if d := resumed(run, p); d > 0 {
			r.res.resume = append(r.res.resume, d)
			m.counted.resume = append(m.counted.resume, d)
		}
	}
}

// resumed returns the recovery time after the death of a process, or 0 if it is unknown.
func resumed(run *history.Run, dead int) int64 {
	return resumedAfter(run, dead, run.Procs[dead].Killed)
}

// resumedAfter returns how long after the time at the last survivor completed an operation without the process gone, or 0 if none did.
func resumedAfter(run *history.Run, gone int, at int64) int64 {
	_, epoch, _ := lostAt(run, run.Procs[gone].Slot, at)
	if epoch == 0 {
		return 0
	}
	last := int64(0)
	for p := range run.Procs {
		y := &run.Procs[p]
		if p == gone || len(y.Events) == 0 || y.Events[0].Time > at || y.Killed != 0 && y.Killed <= at {
			continue
		}
		for i := range y.Events {
			if e := &y.Events[i]; e.Kind == history.Return && e.Outcome == history.OK && e.Epoch >= epoch && e.Time > at && e.Seq > 0 {
				last = max(last, e.Time-at)
				break
			}
		}
	}
	return last
}
