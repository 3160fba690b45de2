// Package selftest checks on two GPUs what only hardware can show about package lanes: its orderings, that a
// killed process's outbox stays intact, and its speed. It runs the real kernels in two processes.
package selftest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/internal/lanes"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// The shapes of the stress tests and of the timed step.
var (
	small = shape{ranks: 2, tokens: 8, topK: 2, local: 2, hidden: 1024}
	large = shape{ranks: 2, tokens: 128, topK: 8, local: 8, hidden: 7168}
)

const (
	passes, timedSteps = 8, 20
	both, first        = 0b11, 0b01
)

// The tests that both processes run in rounds.
const (
	rows = iota
	eviction
	timing
)

// tester is one of the two processes. Rank 0 leads.
type tester struct {
	*participant
	stress, timed *workload
	round         uint64
	whole         uint32          // the steps of the last round that had both ranks, as bits
	events        int             // the steps or evictions that the present test has checked
	times         []time.Duration // of a step
}

func newTester(ctx context.Context, folder string, rank int) (_ *tester, err error) {
	store, err := rendezvous.OpenFile(ctx, folder)
	if err != nil {
		return nil, err
	}
	defer store.Close()
	quiet := slog.New(slog.DiscardHandler) // the tests cause failures
	w, err := pg.Join(ctx, pg.Config{Rank: rank, Size: 2, Store: store, Listen: "127.0.0.1", Links: "auto", Log: quiet})
	if err != nil {
		return nil, err
	}
	t := new(tester)
	t.participant, err = newParticipant(ctx, w, max(small.resultBytes(), large.resultBytes()))
	if err == nil {
		t.stress, err = t.newWorkload(small, passes)
	}
	if err == nil {
		t.timed, err = t.newWorkload(large, 1)
	}
	if err != nil {
		return nil, errors.Join(err, w.Close())
	}
	return t, nil
}

// Peer is the second process. It runs until it finds a fault, or is killed.
func Peer(ctx context.Context, folder string) error {
	t, err := newTester(ctx, folder, 1)
	for err == nil {
		err = t.runRound(ctx, 0)
	}
	return err
}

// Run tests GPUs 0 and 1 for about the given time, and reports each test that passes. peer returns a command that
// calls Peer. The error matches errors.ErrUnsupported if the host cannot use lanes.
func Run(ctx context.Context, d time.Duration, peer func(folder string) *exec.Cmd, passed func(name, detail string)) error {
	if err := gpu.Load(); err != nil {
		return lanes.Unsupported(err.Error())
	}
	if len(gpu.Devices()) < 2 && !knob.EPShareGPU.Value() {
		return lanes.Unsupported("the test needs two GPUs, or " + knob.EPShareGPU.Name() + "=on")
	}
	folder, err := os.MkdirTemp("", "serry-doctor-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(folder)
	var output bytes.Buffer
	cmd := peer(folder)
	cmd.Stderr, cmd.Env = &output, append(cmd.Environ(), "SERRY_LOG=error")
	if err := cmd.Start(); err != nil {
		return err
	}
	kill := func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}
	ctx, cancel := context.WithTimeout(ctx, d+3*time.Minute)
	defer cancel()
	err = lead(ctx, folder, d, kill, passed)
	kill()
	if err != nil && output.Len() > 0 && !errors.Is(err, errors.ErrUnsupported) {
		return fmt.Errorf("%w; the second process says: %s", err, &output)
	}
	return err
}

func lead(ctx context.Context, folder string, d time.Duration, kill func(), passed func(name, detail string)) error {
	t, err := newTester(ctx, folder, 0)
	if err != nil {
		return err
	}
	defer t.buffer.Close()
	defer t.world.Close()
	for test, x := range []struct{ name, detail string }{
		rows:     {"seal and reuse", "%d steps had the CPU's bits"},
		eviction: {"eviction", "a running rank and the rank that closed its seal agreed in %d evictions"},
		timing:   {"step", "%d steps"},
	} {
		t.events = 0
		for began := time.Now(); t.events == 0 || time.Since(began) < d/3; {
			if err := t.runRound(ctx, byte(test)); err != nil {
				return fmt.Errorf("%s: %w", x.name, err)
			}
		}
		detail := fmt.Sprintf(x.detail, t.events)
		if test == timing {
			slices.Sort(t.times)
			detail += fmt.Sprintf(" of %d bf16 tokens, hidden size %d, top %d, took a median of %v without a graph",
				large.tokens, large.hidden, large.topK, t.times[len(t.times)/2].Round(time.Microsecond))
		}
		passed(x.name, detail)
	}
	if err := t.survive(ctx, kill); err != nil {
		return fmt.Errorf("kill: %w", err)
	}
	passed("kill", "the outbox of a process that was killed during its steps stayed intact, and the next steps went on without it")
	return nil
}

// beginRound gives all ranks the order of rank 0.
func (t *tester) beginRound(ctx context.Context, order []byte) (*lanes.Session, error) {
	if _, err := t.world.Broadcast(ctx, pg.U8(order), 0); err != nil {
		return nil, err
	}
	t.round++
	return t.link.Session(ctx)
}

// runRound runs one round of the test that rank 0 names.
func (t *tester) runRound(ctx context.Context, test byte) error {
	order := []byte{test}
	s, err := t.beginRound(ctx, order)
	if err != nil {
		return err
	}
	w := t.stress
	switch order[0] {
	case eviction:
		return t.evict(ctx, s)
	case timing:
		w = t.timed
	}
	if err := w.queue(t.round, w.pass); err != nil {
		return err
	}
	if order[0] == timing {
		return errors.Join(t.expect(w, both), t.time(ctx))
	}
	t.events += passes * lanes.Count
	return t.expect(w, both)
}

// expect verifies a round, each of whose combines must have one of the given sets.
func (t *tester) expect(w *workload, allowed ...uint32) error {
	all, err := w.finish(t.round)
	t.whole = 0
	for i, found := range all {
		if err == nil && !slices.Contains(allowed, found.combine) {
			err = errors.Join(fmt.Errorf("a step has the ranks %02b, as bits", found.combine), t.buffer.Err())
		}
		if found.combine == both {
			t.whole |= 1 << i
		}
	}
	return err
}

// spin waits for a time that is too short to sleep.
func spin(d time.Duration) {
	for began := time.Now(); time.Since(began) < d; {
	}
}

// evict tells rank 0's GPU that rank 1 is lost. Rank 1 is not told, and is about a millisecond late for each pass.
// That is when rank 0 closes its seal, so the two race.
func (t *tester) evict(ctx context.Context, s *lanes.Session) error {
	pass, allowed := t.stress.pass, []uint32{both, first}
	if t.world.Rank() == 0 {
		for i := range lanes.Count {
			s.Lane(i).Install(1, slots.Of(0), "")
		}
	} else {
		allowed = []uint32{both, 0}
		pass = func() error {
			err := t.stream.Synchronize(ctx)
			spin(950*time.Microsecond + rand.N(100*time.Microsecond))
			return errors.Join(err, t.stress.pass())
		}
	}
	if err := errors.Join(t.stress.queue(t.round, pass), t.expect(t.stress, allowed...)); err != nil {
		return err
	}
	whole := make([]byte, 8)
	if result, err := t.world.AllGather(ctx, pg.U8(whole), pg.U8(le.AppendUint32(nil, t.whole)), nil); err != nil || result.Active.Len() < 2 {
		return errors.Join(errors.New("the other process has ended"), err)
	}
	if le.Uint32(whole[4:])&^le.Uint32(whole) != 0 {
		return errors.New("the evicted rank has completed a step in which the other has gone without it")
	}
	t.events++
	if err := t.buffer.Fail("the test begins a new session"); err != nil {
		return err
	}
	_, err := t.buffer.Reset()
	return err
}

// time measures steps that do not overlap. One step before them lets the ranks start together.
func (t *tester) time(ctx context.Context) error {
	err := errors.Join(t.timed.run(1, withoutHooks...), t.stream.Synchronize(ctx))
	began := time.Now()
	for i := 0; i < timedSteps && err == nil; i++ {
		err = t.timed.run(1, withoutHooks...)
	}
	err = errors.Join(err, t.stream.Synchronize(ctx))
	t.times, t.events = append(t.times, time.Since(began)/timedSteps), t.events+timedSteps
	return err
}

// survive kills the other process in the middle of a round, lets the driver reuse its memory, and reads its outbox.
// The round's tokens are fewer than those of the timed step, so the rest of those must still be there.
func (t *tester) survive(ctx context.Context, kill func()) error {
	tokens := large.input(t.round<<16, 1)[:2*large.tokens*large.hidden]
	s, err := t.beginRound(ctx, []byte{rows})
	if err != nil {
		return err
	}
	outbox := gpu.Bytes(s.Pages[0].Outbox[1]+kernels.LaneTableBytes, len(tokens))
	left := 1 + rand.N(passes-1)
	err = t.stress.queue(t.round, func() error {
		left--
		if left != 0 {
			return t.stress.pass()
		}
		defer kill()
		return errors.Join(t.stream.Synchronize(ctx), t.stress.pass())
	})
	if err := errors.Join(err, t.expect(t.stress, both, first)); err != nil {
		return err
	}
	found, overwritten := make([]byte, len(tokens)), 2*small.tokens*small.hidden
	free := 12 * int(t.buffer.Card().PartBytes)
	if err := errors.Join(overwriteFreeMemory(ctx, free), t.stream.CopyAndWait(ctx, found, outbox)); err != nil {
		return err
	}
	if !bytes.Equal(found[overwritten:], tokens[overwritten:]) {
		return errors.New("the outbox of a killed process has changed")
	}
	return errors.Join(t.stress.queue(t.round, t.stress.pass), t.expect(t.stress, first))
}

func overwriteFreeMemory(ctx context.Context, n int) error {
	d, err := gpu.Open(1 % len(gpu.Devices()))
	if err != nil {
		return err
	}
	memory, err := d.Alloc(n)
	if err != nil {
		return err
	}
	defer d.Free(memory)
	batch := d.Stream(0).NewBatch()
	batch.Zero(memory)
	return errors.Join(batch.Submit(), d.Synchronize(ctx))
}
