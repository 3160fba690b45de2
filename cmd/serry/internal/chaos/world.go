package chaos

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
)

// World is the set of processes that run one program together, including those that have exited.
type World struct {
	Args RankArgs // the arguments that all ranks share; Start adds each rank's own
	Dir  string   // the directory for the rendezvous and the histories
	// Launch starts a rank with its arguments.
	Launch func(rank int, args string) (*harness.Proc, error)
	// Edit, unless it is nil, changes the arguments of each rank before it starts.
	Edit func(a *RankArgs)
	// Host returns a rank's host. If it is nil, all ranks are on one host.
	Host func(rank int) int

	Live []*Member // each rank's latest process, or nil
	Ever []*Member

	faults []history.Fault
}

// Member is one process of a World.
type Member struct {
	*harness.Proc
	Args      RankArgs
	index     int   // its index in World.Ever
	killed    int64 // when it was killed; 0 if it was not, and 1 if its signal file has the time
	abandoned bool  // see history.Process.Abandoned
	stop      int   // the index in World.faults of its current stop, or -1
	cont      int64 // when it was last resumed

	counted *point // where the recovery time after its death is added
}

// wrote returns the current size of the process's history file.
func (m *Member) wrote() int64 {
	st, err := os.Stat(m.Args.History)
	if err != nil {
		return 0
	}
	return st.Size()
}

// NewWorld makes a World in a directory of its own, which Close removes.
func NewWorld(args RankArgs, launch func(rank int, args string) (*harness.Proc, error)) (*World, error) {
	dir, err := os.MkdirTemp("", "serry-chaos-")
	if err != nil {
		return nil, err
	}
	w := &World{Args: args, Dir: dir, Launch: launch, Live: make([]*Member, args.Ranks)}
	w.Args.Dir = dir
	return w, nil
}

// Close ends all processes and removes the directory.
func (w *World) Close() {
	for _, m := range w.Ever {
		m.Signal(syscall.SIGKILL)
	}
	for _, m := range w.Ever {
		<-m.Done()
	}
	_ = os.RemoveAll(w.Dir)
}

// Start starts a process for a rank. edit, unless it is nil, changes its arguments.
func (w *World) Start(rank int, edit func(*RankArgs)) (*Member, error) {
	m := &Member{Args: w.Args, index: len(w.Ever), stop: -1}
	a := &m.Args
	a.Rank = rank
	a.History = filepath.Join(w.Dir, fmt.Sprintf("history.%d.%d", rank, m.index))
	a.Tape = filepath.Join(w.Dir, fmt.Sprintf("tape.%d.%d", rank, m.index))
	a.SignalFile = filepath.Join(w.Dir, fmt.Sprintf("signals.%d.%d", rank, m.index))
	if w.Edit != nil {
		w.Edit(a)
	}
	if edit != nil {
		edit(a)
	}
	b, err := json.Marshal(a)
	if err != nil {
		return nil, err
	}
	if m.Proc, err = w.Launch(rank, string(b)); err != nil {
		return nil, err
	}
	w.Live[rank] = m
	w.Ever = append(w.Ever, m)
	return m, nil
}

// StartAll starts the initial ranks.
func (w *World) StartAll() error {
	for r := range w.Live {
		if _, err := w.Start(r, nil); err != nil {
			return err
		}
	}
	return nil
}

// Record tells the checker about a fault of a process that begins now, and returns the fault's index for Until.
func (w *World) Record(m *Member, what history.FaultKind, mayEvict bool) int {
	w.faults = append(w.faults, history.Fault{Time: harness.Mono(), What: what, Proc: m.index, MayEvict: mayEvict})
	return len(w.faults) - 1
}

// Until records that a fault ends now.
func (w *World) Until(fault int) { w.faults[fault].Until = harness.Mono() }

// Kill kills a process.
func (w *World) Kill(m *Member) {
	m.killed = harness.Mono()
	m.Signal(syscall.SIGKILL)
}

// Stop suspends a process. mayEvict says whether the others may evict it for that.
func (w *World) Stop(m *Member, mayEvict bool) {
	m.stop = w.Record(m, history.Stop, mayEvict)
	m.Signal(syscall.SIGSTOP)
}

// Cont resumes a stopped process.
func (w *World) Cont(m *Member) {
	m.Signal(syscall.SIGCONT)
	m.cont = harness.Mono()
	if m.stop >= 0 {
		w.Until(m.stop)
		m.stop = -1
	}
}

// Finish ends the program, and checks the histories of all processes. It does not wait for the ranks in dead, which may have been killed.
func (w *World) Finish(dead ...int) (r *Report, err error) {
	if err := os.WriteFile(filepath.Join(w.Dir, "stop"), nil, 0o644); err != nil {
		return nil, err
	}
	var problems []string
	for rank, m := range w.Live {
		if m == nil || slices.Contains(dead, rank) {
			continue
		}
		if _, err := m.Wait(finishIn); err != nil {
			problems = append(problems, err.Error())
		}
	}
	if r, err = w.Check(); err != nil {
		return nil, err
	}
	r.Problems = append(problems, r.Problems...)
	return r, nil
}

// finishIn is how long a rank may need to end once it is told to.
const finishIn = 25 * time.Second

// Report is the result of checking a World.
type Report struct {
	Problems   []string // the violations and other failures; empty if all is well
	Violations []history.Violation
	Count      map[string]int // the number of returns with each outcome, and for messages also by keys such as "send ok"
	Run        *history.Run
	Steps      int // the membership steps that were replayed from the logs of Machines processes
	Machines   int
}

// Check reads the histories and checks them.
func (w *World) Check() (*Report, error) {
	run, err := w.run()
	if err != nil {
		return nil, err
	}
	r := &Report{Run: run, Count: map[string]int{}}
	for i := range run.Procs {
		for j := range run.Procs[i].Events {
			e := &run.Procs[i].Events[j]
			if e.Kind != history.Return || e.Op == history.Boundary {
				continue
			}
			r.Count[e.Outcome.String()]++
			if e.Op.Local() {
				r.Count[e.Op.String()+" "+e.Outcome.String()]++
			}
		}
	}
	r.Violations = history.Check(run)
	for i, m := range w.Ever {
		for _, line := range m.Lines() {
			if why, ok := strings.CutPrefix(line, "violation "); ok {
				r.Violations = append(r.Violations, history.Violation{Property: "P4", Text: fmt.Sprintf("rank %d (incarnation %d): %s", m.Args.Rank, run.Procs[i].Inc, why)})
			}
		}
	}
	for _, v := range r.Violations {
		r.Problems = append(r.Problems, v.String())
	}
	if err := w.replay(r); err != nil {
		return nil, err
	}
	for _, m := range w.Ever {
		if m.Ended() && m.Crashed() {
			r.Problems = append(r.Problems, fmt.Sprintf("%s crashed:\n%s", m.Name, m.Stderr()))
		}
	}
	return r, nil
}

// replay runs each process's membership log through a new state machine, which must give the same outputs.
func (w *World) replay(r *Report) error {
	for _, m := range w.Ever {
		b, err := os.ReadFile(m.Args.Tape)
		if os.IsNotExist(err) {
			continue // the process ended before it created its log
		}
		if err != nil {
			return err
		}
		x, err := fault.Replay(b, nil)
		switch {
		case err != nil:
			r.Problems = append(r.Problems, fmt.Sprintf("%s: %v", m.Name, err))
		case x.Differs != "":
			r.Problems = append(r.Problems, fmt.Sprintf("replaying the membership log of %s gave different outputs: %s", m.Name, x.Differs))
		case x.Steps > 0:
			r.Machines++
		}
		r.Steps += x.Steps
	}
	return nil
}

// run assembles the checker's input from the histories and the faults.
func (w *World) run() (*history.Run, error) {
	run := &history.Run{End: harness.Mono(), Deadline: int64(w.Args.Late), Witness: w.Args.Witness != ""}
	if w.Args.Late == 0 {
		run.Deadline = int64(UsualLate)
	}
	limit := w.Args.Limit
	if limit == 0 {
		limit = time.Second
	}
	for _, m := range w.Ever {
		run.Frames = run.Frames || m.Args.Links == "tcp" || m.Args.Links == "rdma" || m.Args.Listen != ""
	}
	run.Detect = int64(limit + 4*time.Second) // the extra time allows for a busy machine
	run.Faults = append(run.Faults, w.faults...)
	for i, m := range w.Ever {
		p := history.Process{Slot: m.Args.Rank, Killed: m.killed, Abandoned: m.abandoned}
		if w.Host != nil {
			p.Host = w.Host(m.Args.Rank)
		}
		b, err := os.ReadFile(m.Args.History)
		if err != nil && !os.IsNotExist(err) {
			return nil, err
		}
		if p.Events, err = history.Parse(b); err != nil {
			return nil, fmt.Errorf("%s: %w", m.Args.History, err)
		}
		for j := range p.Events {
			if e := &p.Events[j]; e.Kind == history.Joined {
				p.Inc = e.Inc
			} else if e.Kind == history.Made && run.World == 0 {
				run.World = e.Group // a process's first group is the world
			}
		}
		killed, stopped := readSignalFile(m.Args.SignalFile)
		if killed != 0 {
			p.Killed = killed
		}
		if p.Killed != 0 {
			run.Faults = append(run.Faults, history.Fault{Time: p.Killed, Until: p.Killed, What: history.Kill, Proc: i, MayEvict: true})
		}
		if stopped != 0 {
			until := run.End
			if m.cont > stopped {
				until = m.cont
			}
			run.Faults = append(run.Faults, history.Fault{Time: stopped, Until: until, What: history.Stop, Proc: i, MayEvict: true})
		}
		run.Procs = append(run.Procs, p)
	}
	if w.Args.Mode == pg.Continue { // groups P and E always raise, but they carry no messages
		run.Continue = func(uint64) bool { return true }
	}
	run.Want = newOracle(&Program{Seed: w.Args.Seed, Ranks: w.Args.Ranks}, run.World).sum
	return run, nil
}

// Keep copies the histories, the membership logs and the processes' output into a directory.
func (w *World) Keep(dir string) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for _, m := range w.Ever {
		b, err := os.ReadFile(m.Args.History)
		if err == nil {
			err = os.WriteFile(filepath.Join(dir, filepath.Base(m.Args.History)+".jsonl"), b, 0o644)
		}
		if tape, err := os.ReadFile(m.Args.Tape); err == nil {
			if err := os.WriteFile(filepath.Join(dir, filepath.Base(m.Args.Tape)), tape, 0o644); err != nil {
				return err
			}
		}
		said := strings.Join(m.Lines(), "\n") + "\n\n" + m.Stderr()
		if err2 := os.WriteFile(filepath.Join(dir, filepath.Base(m.Args.History)+".txt"), []byte(said), 0o644); err == nil {
			err = err2
		}
		if err != nil && !os.IsNotExist(err) {
			return err
		}
	}
	b, err := json.MarshalIndent(w.faults, "", "  ")
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, "deeds.json"), b, 0o644)
	}
	return err
}
