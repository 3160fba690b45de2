package bench

import (
	"encoding/binary"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"

	"golang.org/x/sys/unix"
)

// The phases of a step in which a rank can be told to die.
const (
	phaseEP       = "ep"       // in dispatch or combine
	phaseWorld    = "world"    // in the all_reduce or all_gather after it
	phaseBoundary = "boundary" // in the Boundary that starts the step
)

// order is a parsed command "die PHASE POINT NTH" from the parent. tries counts the steps that did not reach the point.
type order struct {
	phase, point string
	nth          int
	tries        int
}

// stepper is a rank that runs steps until it is killed.
type stepper struct {
	*rank
	w         *pg.World
	l         *layer
	step      int
	last      uint64 // the epoch of the last step
	deathTime []byte // a mapped file that receives the time of death, and outlives the process
	dies      atomic.Pointer[order]
	wrong     int
	at        atomic.Int64 // a copy of step for the goroutine that answers "state"
	where     atomic.Pointer[string]

	mine, sum []int64
	each, in1 []int64
}

// steps is the program that each rank of Failover and Join runs. Each step is a Boundary, an ep.Step, and an all_reduce in the world, or
// an all_gather in odd steps. It checks the results, and prints these lines:
//
//	ready                            the rank has joined, and begins its steps
//	entered JOIN OPEN STEP           a replacement has completed its first step; the parts took these nanoseconds
//	epoch E SEQ STEP NS A,B,C        the first step in epoch E was complete at time NS, with the ranks A, B and C
//	lost E NS A,B why                the view of epoch E, installed at time NS, has lost the ranks A and B
//	armed, missed                    an order to die is ready; its fault point was not reached in 200 steps
//	violation ...
//	state: ...                       the answer to "state"
func (r *rank) steps() error {
	s := &stepper{rank: r, mine: make([]int64, 2), sum: make([]int64, 2), in1: make([]int64, 1)}
	if err := s.mapDeathTimeFile(); err != nil {
		return err
	}
	begin := time.Now()
	w, err := r.join()
	if err != nil {
		return err
	}
	joined := time.Since(begin)
	s.w, s.each = w, make([]int64, w.Size())
	if s.l, err = r.open(w); err != nil {
		return err
	}
	opened := time.Since(begin)
	fresh := w.Joined().Replacement
	if fresh {
		s.step = int(binary.LittleEndian.Uint64(w.Joined().Attach))
	}
	r.say("ready")
	s.in("start")
	go s.obey()
	for ; ; s.step++ {
		s.reportLosses()
		if s.Pace > 0 && !fresh {
			time.Sleep(s.Pace)
		}
		if err := s.one(fresh); err != nil {
			s.reportLosses()
			return fmt.Errorf("step %d: %w", s.step, err)
		}
		if fresh {
			r.say("entered %d %d %d", joined, opened-joined, time.Since(begin)-opened)
			fresh = false
		}
	}
}

// one runs one step. fresh is true for a replacement's first step, whose Boundary it has passed by joining.
func (s *stepper) one(fresh bool) error {
	ctx := s.ctx
	s.in("boundary")
	if !fresh {
		at := func() []byte { return binary.LittleEndian.AppendUint64(nil, uint64(s.step)) }
		disarm := s.arm(phaseBoundary)
		if _, err := s.w.Boundary(ctx, at); err != nil {
			return fmt.Errorf("boundary: %w", err)
		}
		disarm()
	}
	s.l.fill(s.step, factor)
	s.in("ep")
	disarm := s.arm(phaseEP)
	rep, err := ep.Step(ctx, s.l.buf, s.l.x, s.l.e, s.l.w, s.compute, &ep.Output{Y: s.l.y, LostMass: s.l.mass})
	if err != nil {
		return fmt.Errorf("ep: %w", err)
	}
	disarm()
	if bad := s.l.wrong(); bad != "" {
		s.violation("ep step in epoch %d with ranks %v: %s", rep.Epoch, rep.Active.Slots(), bad)
	}
	defer s.arm(phaseWorld)()
	s.in("world")
	if s.step&1 == 1 {
		return s.gather()
	}
	return s.reduce()
}

func (s *stepper) reduce() error {
	s.mine[0], s.mine[1] = 1<<s.w.Rank(), int64(s.step)
	res, err := s.w.AllReduce(s.ctx, pg.I64(s.sum), pg.I64(s.mine), dtype.Sum)
	if err != nil {
		return fmt.Errorf("all_reduce: %w", err)
	}
	s.complete(res)
	mask := int64(0)
	for _, x := range res.Active.Slots() {
		mask += 1 << x
	}
	if s.sum[0] != mask || s.sum[1] != int64(s.step)*int64(res.Active.Len()) {
		s.violation("all_reduce %d of ranks %v gives %v, want %d and %d", res.Seq, res.Active.Slots(), s.sum, mask, int64(s.step)*int64(res.Active.Len()))
	}
	return nil
}

func (s *stepper) gather() error {
	s.in1[0] = int64(s.step)<<8 + int64(s.w.Rank()) + 1
	res, err := s.w.AllGather(s.ctx, pg.I64(s.each), pg.I64(s.in1), nil)
	if err != nil {
		return fmt.Errorf("all_gather: %w", err)
	}
	s.complete(res)
	for r, v := range s.each {
		want := int64(0)
		if res.Active.Has(r) {
			want = int64(s.step)<<8 + int64(r) + 1
		}
		if v != want {
			s.violation("all_gather %d of ranks %v gives %d for rank %d, want %d", res.Seq, res.Active.Slots(), v, r, want)
		}
	}
	return nil
}

// complete reports the first step of each epoch to the parent. It is called right after the last operation of a step.
func (s *stepper) complete(res pg.Result) {
	if res.Epoch == s.last {
		return
	}
	now := harness.Mono()
	s.last = res.Epoch
	s.say("epoch %d %d %d %d %s", res.Epoch, res.Seq, s.step, now, list(res.Active.Slots()))
}

// reportLosses reports to the parent the losses of ranks that the world has announced since the last call.
func (s *stepper) reportLosses() {
	for {
		select {
		case e := <-s.w.Events():
			if len(e.Lost) > 0 {
				s.say("lost %d %d %s %s", e.Epoch, harness.MonoOf(e.At), list(e.Lost), e.Why)
			}
			continue
		default:
		}
		return
	}
}

func (s *stepper) violation(format string, a ...any) {
	s.wrong++
	if s.wrong < 4 {
		s.say("violation step %d: "+format, append([]any{s.step}, a...)...)
	}
}

// factor returns the number by which an expert multiplies its input. Each expert has a different one.
func factor(e int32) float32 { return 1 + float32(e)/8 }

func (s *stepper) compute(h ep.Handle, y []float32) error {
	x, hidden := h.X(), s.l.Hidden
	for _, b := range h.Blocks() {
		f := factor(int32(b.Expert))
		lo, hi := b.Offset*hidden, (b.Offset+b.Count)*hidden
		for i, v := range x[lo:hi] {
			y[lo+i] = f * v
		}
	}
	return nil
}

// mapDeathTimeFile maps the file that receives the time of death, so that only a memory store lies between reading the clock and the kill.
func (s *stepper) mapDeathTimeFile() error {
	if s.Grave == "" {
		return nil
	}
	f, err := os.OpenFile(s.Grave, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err := f.Write(make([]byte, 8)); err != nil {
		return err
	}
	s.deathTime, err = unix.Mmap(int(f.Fd()), 0, 8, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err == nil {
		s.deathTime[0] = 0 // fault in the page now
	}
	return err
}

func (s *stepper) die() {
	binary.LittleEndian.PutUint64(s.deathTime, uint64(harness.Mono()))
	_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
	select {}
}

// groups describes what the process knows of its groups.
func (s *stepper) groups() string {
	var all []string
	for _, g := range s.w.Groups() {
		set, version := g.Active()
		all = append(all, fmt.Sprintf("group %x: version %d, ranks %s", g.ID(), version, list(set.Slots())))
	}
	return fmt.Sprintf("epoch %d; %s", s.w.Epoch(), strings.Join(all, "; "))
}

func (s *stepper) in(place string) {
	s.at.Store(int64(s.step))
	s.where.Store(&place)
}

// obey reads the parent's commands: it prepares each order to die, and answers "state".
func (s *stepper) obey() {
	for line := range s.told {
		if line == "state" {
			s.say("state: step %d in %s; %s", s.at.Load(), *s.where.Load(), s.groups())
			continue
		}
		o := &order{}
		if _, err := fmt.Sscanf(line, "die %s %s %d", &o.phase, &o.point, &o.nth); err != nil {
			s.say("violation cannot parse the command %q: %v", line, err)
			continue
		}
		if err := harness.Touch(s.Resident); err != nil {
			s.say("violation cannot allocate memory: %v", err)
			continue
		}
		s.say("armed")
		s.dies.Store(o)
	}
}

// arm arms the fault point of the pending order, if that is for this phase. The caller must call disarm at the end of the phase.
func (s *stepper) arm(phase string) (disarm func()) {
	o := s.dies.Load()
	if o == nil || o.phase != phase {
		return func() {}
	}
	faultpoint.Arm(o.point, o.nth, s.die)
	return func() {
		faultpoint.Disarm()
		o.tries++
		if o.tries == 200 {
			s.dies.Store(nil)
			s.say("missed")
		}
	}
}

func list(slots []int) string {
	s := make([]string, len(slots))
	for i, x := range slots {
		s[i] = fmt.Sprint(x)
	}
	return strings.Join(s, ",")
}
