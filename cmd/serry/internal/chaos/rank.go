package chaos

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"

	"go.uber.org/goleak"
)

// RankArgs is the configuration of one rank's process. It is passed as JSON on the command line.
type RankArgs struct {
	Rank, Ranks int
	Dir         string  // the rendezvous directory; a file named stop in it ends the program
	Links       string  // auto, tcp or rdma
	Listen      string  `json:",omitempty"`
	Witness     string  `json:",omitempty"`
	Mode        pg.Mode // the mode of all groups except those for dispatch and combine
	Plan        plan.ID `json:",omitempty"`
	Seed        uint64  // the program's seed
	Rejoin      bool    `json:",omitempty"`
	GPU         bool    `json:",omitempty"` // its buffers are in GPU memory
	Sync        bool    `json:",omitempty"` // see Program.Sync
	FromEnv     bool    `json:",omitempty"` // join as the environment says
	History     string  // the file for its history
	Tape        string  // the file for its membership log
	SignalFile  string  // the file for the times at which it kills or stops itself

	Point      string        `json:",omitempty"` // it dies when it reaches this fault point for the Nth time
	Nth        int           `json:",omitempty"`
	Stop       bool          `json:",omitempty"` // it stops at Point instead of dying
	DieAt      int           `json:",omitempty"` // the step at which it dies, or 0
	Late       time.Duration `json:",omitempty"` // the timeout of operations (0: UsualLate)
	Pause      time.Duration `json:",omitempty"` // the pause between steps
	Limit      time.Duration `json:",omitempty"` // the heartbeat limit
	Beat       time.Duration `json:",omitempty"` // the interval of heartbeats (0: a tenth of Limit)
	Patient    bool          `json:",omitempty"` // without a quorum it waits for pg's default time, not for 3/8 of Limit
	LinkFaults string        `json:",omitempty"` // a script of device/faulty, for all its links
	Tap        bool          `json:",omitempty"` // wrap its links in taps
	Wait       time.Duration `json:",omitempty"` // run collect for this long, instead of the program
	Sum        int           `json:",omitempty"` // sum this many bytes in each step, with pg's default sizes, instead of the program

	Resident int64         `json:",omitempty"` // how many bytes of memory it touches
	Life     time.Duration `json:",omitempty"` // the time after which it gives up (0: a minute)
	Debug    bool          `json:",omitempty"`
	Busy     bool          `json:",omitempty"` // only run a busy loop
}

// ours lists the goroutines that run as long as the rank's process, and so are not leaks.
var ours = []goleak.Option{
	goleak.IgnoreAnyFunction("github.com/serry-project/serry/cmd/serry/internal/chaos.(*rank).listen"),
	goleak.IgnoreAnyFunction("github.com/serry-project/serry/cmd/serry/internal/chaos.(*rank).watch"),
	goleak.IgnoreAnyFunction("os/signal.loop"),
}

// lateWriters is how long an evicted rank waits before it checks its buffers for late writes.
const lateWriters = 20 * time.Millisecond

// UsualLate is a timeout for operations that no healthy rank misses.
const UsualLate = 20 * time.Second

// rank is a process that runs the program.
type rank struct {
	RankArgs
	prog     Program
	ctx      context.Context
	out      io.Writer
	rec      *recorder
	signals  *signalFile
	w        *pg.World
	groups   map[string]*pg.Group
	ep       *layer
	gpu      *rankGPU // nil if the buffers are in host memory
	works    map[*op]*started
	faults   links
	orders   chan string // commands from the parent process, which run between two steps
	armed    string      // the command whose fault point has not been reached yet
	until    int         // the step at which that command is cancelled
	seen     uint64      // the epoch of the world's last operation
	canaries canaries
	summed   []int64 // the buffer of sumStep
	aim      aim
	leaves   bool // leave the world before the next step
}

// started is an operation that the rank has started, and not yet waited for.
type started struct {
	work    *pg.Work
	call    *collectives.Call
	guards  guarded
	mirrors []mirror
	pair    *pg.Pair
	got     [2][][]byte
}

// Rank is the main function of a process that World.Start has started. It reads commands from in, and exits when in ends. It prints
// these lines on out:
//
//	joined N            it became a member at Boundary N, or is an initial rank if N is 0
//	begins STEP         it starts the program at this step
//	step STEP           every tenth step
//	summed STEP         every step, with RankArgs.Sum
//	hits JSON           how often it has reached each fault point, after CalmSteps, in a build with fault points
//	epoch E SLOTS       it has ended its first step in an epoch
//	lost=SLOT           it has installed a view without that slot
//	did COMMAND         it has run a command
//	missed COMMAND      it did not reach the command's fault point
//	hurt N              LinkFaults has disturbed N frames
//	violation WHY       it has found a violation itself
//	over WHY            an error has ended its program
//	left                it has left the world
func Rank(ctx context.Context, args string, in io.Reader, out io.Writer) (err error) {
	r := &rank{out: out, groups: map[string]*pg.Group{}, works: map[*op]*started{}, orders: make(chan string, 16)}
	if err := json.Unmarshal([]byte(args), &r.RankArgs); err != nil {
		return fmt.Errorf("chaos: this subcommand is internal to serry chaos: %w", err)
	}
	if in != nil {
		go r.listen(in)
	}
	for x := uint64(1); r.Busy; {
		x = mix(x)
	}
	if r.Late == 0 {
		r.Late = UsualLate
	}
	if r.Life == 0 {
		r.Life = time.Minute
	}
	var cancel context.CancelFunc
	r.ctx, cancel = context.WithTimeout(ctx, r.Life)
	defer cancel()
	if r.GPU {
		if r.gpu, err = openGPU(r.ctx, r.Rank); err != nil {
			return err
		}
		r.ctx = r.gpu.ctx
	}
	r.prog = Program{Seed: r.Seed, Ranks: r.Ranks, Sync: r.Sync}
	if r.rec, err = newRecorder(r.History); err != nil {
		return err
	}
	if r.signals, err = createSignalFile(r.SignalFile); err != nil {
		return err
	}
	if err := harness.Touch(r.Resident); err != nil {
		return err
	}
	if r.Point != "" {
		if !faultpoint.Enabled {
			return ErrNoFaultpoints
		}
		faultpoint.Arm(r.Point, r.Nth, r.atFaultPoint(r.Stop))
	}
	step, err := r.join()
	switch {
	case err != nil:
	case r.Wait > 0:
		err = r.collect()
	default:
		err = r.run(step, r.w.Joined().Replacement)
	}
	if err != nil {
		if r.w == nil {
			return err
		}
		r.rec.put(&history.Event{Kind: history.Ended, Outcome: ending(err), Why: err.Error()})
		time.Sleep(lateWriters)
		r.checkCanaries()
		r.say("over %s", strings.ReplaceAll(err.Error(), "\n", " "))
		return r.rec.err
	}
	lctx, cancel := context.WithTimeout(r.ctx, 10*time.Second)
	defer cancel()
	if err := r.w.Leave(lctx); err != nil {
		return fmt.Errorf("leave: %w", err)
	}
	r.rec.put(&history.Event{Kind: history.Ended, Outcome: history.Left})
	r.checkCanaries()
	if r.LinkFaults != "" {
		r.say("hurt %d", r.faults.fired())
	}
	if err := goleak.Find(ours...); err != nil {
		r.say("violation after Leave: %s", strings.ReplaceAll(err.Error(), "\n", "; "))
	}
	if u := rdma.Live(); u != (rdma.Usage{}) {
		r.say("violation after Leave: it still holds RDMA resources: %+v", u)
	}
	r.say("left")
	return r.rec.err
}

func (r *rank) say(format string, a ...any) { fmt.Fprintf(r.out, format+"\n", a...) }

// listen reads commands, and ends the process when its parent is gone.
func (r *rank) listen(in io.Reader) {
	sc := bufio.NewScanner(in)
	for sc.Scan() {
		var n int64
		if _, err := fmt.Sscanf(sc.Text(), "touch %d", &n); err != nil {
			r.orders <- sc.Text()
		} else if err := harness.Touch(n); err != nil {
			r.say("cannot %s: %v", sc.Text(), err)
		} else {
			r.say("did %s", sc.Text())
		}
	}
	os.Exit(3)
}

// atFaultPoint returns the function that kills or stops the process at a fault point.
func (r *rank) atFaultPoint(stop bool) func() {
	return func() {
		if stop {
			r.signals.note(8)
			stopHere()
			return
		}
		r.die()
	}
}

func (r *rank) die() {
	r.signals.note(0)
	_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
	select {}
}

func (r *rank) options() pg.Options {
	return pg.Options{Mode: r.Mode, SlotBytes: slotSize, Timeout: r.Late, Plan: r.Plan}
}

// join makes the process a member of the world and its groups, and returns the step at which it starts.
func (r *rank) join() (step int, err error) {
	var st rendezvous.Store
	if !r.FromEnv {
		if st, err = rendezvous.Open(r.ctx, "file://"+r.Dir); err != nil {
			return 0, err
		}
	}
	cfg := pg.Config{Rank: r.Rank, Size: r.Ranks, Store: st, Links: r.Links, Listen: r.Listen, Witness: r.Witness, Rejoin: r.Rejoin}
	if r.FromEnv {
		if cfg, err = pg.FromEnv(r.ctx); err != nil {
			return 0, err
		}
	}
	cfg.Capacity, cfg.Options, cfg.ArenaBytes, cfg.HeartbeatLimit, cfg.HeartbeatEvery, cfg.Log = r.prog.capacity(), r.options(), 16<<20, r.Limit, r.Beat, r.logger()
	if !r.Patient {
		cfg.QuorumTimeout = cmp.Or(r.Limit, time.Second) * 3 / 8
	}
	if r.Sum > 0 {
		cfg.Options.SlotBytes, cfg.ArenaBytes = 0, 0
	} else {
		faultpoint.InlineBytes = inlineBytes
		if r.Seed&2 != 0 { // cross-memory attach would otherwise be rare with such small buffers
			cfg.CMA = "always"
		}
	}
	tape, err := create(r.Tape)
	if err != nil {
		return 0, err
	}
	cfg.Tape = tape
	r.faults = links{die: r.die}
	if cfg.Wrap, err = r.faults.wrap(&r.RankArgs); err != nil {
		return 0, err
	}
	r.w, err = pg.Join(r.ctx, cfg)
	if err != nil {
		return 0, err
	}
	j := r.w.Joined()
	e := &history.Event{Kind: history.Joined, Inc: r.w.Incarnation(), Epoch: max(j.Epoch, 1), N: uint32(j.Boundary)}
	r.rec.put(e)
	if !j.Replacement {
		first := &history.Event{Kind: history.View, Epoch: 1, Size: uint32(r.Ranks)}
		for s := range r.Ranks {
			first.Set.Add(s)
		}
		r.rec.put(first)
	}
	go r.watch()
	r.say("joined %d", j.Boundary)
	r.adopt("W", r.w.Group)
	if !j.Replacement && r.Sum > 0 {
		return 0, nil
	}
	if !j.Replacement {
		return 0, r.makeGroups()
	}
	step, err = r.takeOver(j.Attach)
	if err == nil {
		err = r.openEP(true)
	}
	return step, err
}

func (r *rank) logger() *slog.Logger {
	level := slog.LevelWarn
	if r.Debug {
		level = slog.LevelDebug
	} else if name, _ := knob.Log.Get(); name == "off" {
		return slog.New(slog.DiscardHandler)
	} else {
		_ = level.UnmarshalText([]byte(strings.ToUpper(name)))
	}
	return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: level})).With("rank", r.Rank)
}

// watch records the views in the history.
func (r *rank) watch() {
	for e := range r.w.Events() {
		if e.Over {
			continue
		}
		at := harness.MonoOf(e.At)
		r.rec.put(&history.Event{Time: at, Kind: history.View, Epoch: e.Epoch, Set: e.Active})
		if len(e.Lost) > 0 {
			l := &history.Event{Time: at, Kind: history.Lost, Epoch: e.Epoch, Why: e.Why}
			for _, s := range e.Lost {
				l.Set.Add(s)
			}
			r.rec.put(l)
		}
		for _, s := range e.Lost {
			r.say("lost=%d", s)
		}
	}
}

// adopt stores a group under its name, and records it in the history.
func (r *rank) adopt(name string, g *pg.Group) {
	r.groups[name] = g
	e := &history.Event{Kind: history.Made, Group: g.ID()}
	for _, s := range r.prog.members(name) {
		e.Set.Add(s)
	}
	r.rec.put(e)
}

// makeGroups creates the groups that live as long as the program. After a loss, all survivors try again.
func (r *rank) makeGroups() error {
	for _, name := range groupNames[1:] {
		o := r.options()
		switch name {
		case "P":
			o.Pairs, o.Mode = true, pg.Raise
		case "E":
			o.Pairs, o.Mode, o.SlotBytes = true, pg.Raise, epSlot
			o.Plan, o.AnyOrder = plan.TwoLevel, true // between hosts every rank is then a relay, so every kill hits one
		}
		for {
			g, err := r.w.Sub(r.ctx, r.prog.members(name), o)
			var lost *pg.RankLost
			if errors.As(err, &lost) {
				continue
			}
			if err != nil {
				return fmt.Errorf("group %s: %w", name, err)
			}
			if g != nil {
				r.adopt(name, g)
			}
			break
		}
	}
	return r.openEP(false)
}

// run runs steps until all agree to stop.
func (r *rank) run(step int, fresh bool) error {
	r.say("begins %d", step)
	for ; ; step++ {
		if !fresh {
			if err := r.boundary(step); err != nil {
				return err
			}
		}
		fresh = false
		if step == r.DieAt && step > 0 {
			r.die()
		}
		if step == CalmSteps && faultpoint.Enabled {
			hits := map[string]int{}
			for _, p := range faultpoint.All() {
				hits[p] = faultpoint.Hits(p)
			}
			b, _ := json.Marshal(hits)
			r.say("hits %s", b)
		}
		if step%10 == 0 {
			r.checkCanaries()
			r.say("step %d", step)
		}
		r.runCommands(step)
		if r.leaves {
			return nil
		}
		if err := r.work(step); err != nil {
			return err
		}
		if stop, err := r.agreeToStop(step); stop || err != nil {
			return err
		}
		if r.Pause > 0 {
			time.Sleep(r.Pause)
		}
	}
}

// work runs the operations of a step.
func (r *rank) work(step int) error {
	if r.Sum > 0 {
		return r.sumStep(step)
	}
	for _, m := range r.prog.step(step) {
		if err := r.move(m); err != nil {
			return err
		}
	}
	return nil
}

func (r *rank) boundary(step int) error {
	e := history.Event{Group: r.w.ID(), Op: history.Boundary, Call: boundaryCall(step)}
	r.issue(e)
	p, err := r.w.Boundary(r.ctx, func() []byte { return r.attach(step) })
	e.Kind, e.N = history.Return, uint32(p.Count)
	outcome(err, false, &e)
	if err == nil {
		for _, s := range p.Joined {
			e.Set.Add(s)
		}
	}
	r.rec.put(&e)
	return err
}

// agreeToStop reports whether any rank has seen the file that ends the program. All ranks get the same answer.
func (r *rank) agreeToStop(step int) (bool, error) {
	x := []int64{0}
	if _, err := os.Stat(filepath.Join(r.Dir, "stop")); err == nil {
		x[0] = 1
	}
	o := &op{Program: &r.prog, Step: step, At: stopAt, Group: "W", Kind: "stop"}
	r.issue(r.event(o))
	res, err := r.w.AllReduce(r.ctx, pg.I64(x), pg.I64(x), dtype.Max)
	if err == nil && res.Epoch != r.seen {
		r.seen = res.Epoch
		r.say("epoch %d %v", res.Epoch, res.Active.Slots())
	}
	return err == nil && x[0] == 1, r.note(o, res, err, []byte{byte(x[0])})
}
