package pg

import (
	"context"
	"fmt"
	"log/slog"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/fault/agent"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/bootstrap"
)

// silentGround is a Ground whose only peer is silent. Waiting on it advances its clock.
type silentGround struct {
	Ground
	now time.Duration
}

func (q *silentGround) Now() time.Duration   { return q.now }
func (q *silentGround) Post()                {}
func (q *silentGround) Peer(mesh.Nonce) Peer { return silent{} }
func (q *silentGround) Await(_ context.Context, d time.Duration, _ ...<-chan struct{}) {
	q.now += d
}

func (q *silentGround) Link(context.Context, []fault.Member) error {
	return fmt.Errorf("rank 2: %w", syscall.ECONNREFUSED)
}

type silent struct{ Peer }

func (silent) Nonce() mesh.Nonce { return mesh.Nonce{1} }
func (silent) Name() string      { return "rank 0" }
func (silent) Dead() bool        { return false }
func (silent) Silent() bool      { return true }

// A joiner notices a silent link. It stops asking a silent member for admission well before the limit of 10 s. For a group's options it
// waits a while, since the silent member may have the group, and then fails.
func TestJoinerWithSilentMember(t *testing.T) {
	q := &silentGround{}
	w := newWorld(Config{HeartbeatLimit: time.Second}, 1)
	_ = w.proc.cfg.setDefaults() // this test uses no rendezvous
	w.proc.ground, w.proc.agent = q, agent.New(q, worldHost{w}, w.proc.cfg.Log)
	_, err := (&joiner{proc: &w.proc, answers: &answers{}}).requestAdmission(t.Context(), silent{})
	require.ErrorContains(t, err, "rank 0 does not respond")
	require.Less(t, q.now, time.Second)

	m := &fault.Welcome{Gained: slots.Of(1), Groups: []fault.Group{{ID: 7, Slots: slots.Of(0, 1)}}}
	m.View.Members = []fault.Member{{ID: fault.ID{Slot: 0, Inc: 1}, Nonce: fault.Nonce{1}}, {ID: fault.ID{Slot: 1, Inc: 1}}}
	require.ErrorIs(t, (&joiner{proc: &w.proc, answers: &answers{}}).askOptions(t.Context(), m, map[uint64]groupRecord{}), ErrEvicted)
}

// Only rank 0 knows a group, and it dies during the admission. The other members name it as a suspect when they ask for the joiner's
// promise, which they need to evict it. The joiner must not wait for rank 0, or it would be evicted too.
func TestJoinerDoesNotWaitForSuspect(t *testing.T) {
	view := fault.View{Epoch: 1, Size: 3, Capacity: 3}
	for s := range 3 {
		view.Members = append(view.Members, fault.Member{ID: fault.ID{Slot: s, Inc: 1}, Nonce: fault.Nonce{byte(s + 1)}, Host: uint64(s)})
	}
	as := &answers{}
	other, _ := fault.New(fault.Config{Self: fault.ID{Slot: 1, Inc: 1}, View: view}, 0)
	for _, e := range other.Step(time.Millisecond, fault.Died{ID: view.Members[0].ID}) {
		if s, ok := e.(fault.Send); ok && s.To.Slot == 2 {
			as.put(answer{mesh.Nonce{2}, s.Msg})
		}
	}
	require.True(t, as.isSuspected(view.Members[0].ID))

	q := &silentGround{}
	w := newWorld(Config{HeartbeatLimit: time.Second}, 1)
	_ = w.proc.cfg.setDefaults() // this test uses no rendezvous
	w.proc.ground, w.proc.agent = q, agent.New(q, worldHost{w}, w.proc.cfg.Log)
	m, opts := &fault.Welcome{View: view, Gained: slots.Of(2), Groups: []fault.Group{{ID: 7, Slots: slots.Of(0, 2)}}}, map[uint64]groupRecord{}
	require.NoError(t, (&joiner{proc: &w.proc, answers: as}).askOptions(t.Context(), m, opts))
	require.True(t, opts[7].unknown)
	require.Less(t, q.now, time.Second)
}

// recordingPeer is a Peer that records what is sent to it.
type recordingPeer struct {
	silent
	nonce mesh.Nonce
	sent  int
}

func (l *recordingPeer) Nonce() mesh.Nonce        { return l.nonce }
func (l *recordingPeer) Board() []byte            { return nil }
func (l *recordingPeer) Send(*device.Frame) error { l.sent++; return nil }

// Rank 1 admitted this process and died. Only a rank that joined at the same time knows of the admission, so the joiner must ask that
// one too.
func TestJoinerAsksMemberThatAdmittedIt(t *testing.T) {
	q := &silentGround{}
	w := newWorld(Config{}, 1)
	_ = w.proc.cfg.setDefaults() // this test uses no rendezvous
	w.proc.ground, w.proc.agent = q, agent.New(q, worldHost{w}, w.proc.cfg.Log)
	one, other := &recordingPeer{nonce: mesh.Nonce{1}}, &recordingPeer{nonce: mesh.Nonce{2}}
	w.proc.agent.Linked(one)
	w.proc.agent.Linked(other)
	as := &answers{}
	as.put(answer{from: other.nonce})
	_, err := (&joiner{proc: &w.proc, answers: as}).requestAdmission(t.Context(), one)
	require.Error(t, err)
	w.proc.agent.Tick(0)
	require.Positive(t, one.sent)
	require.Positive(t, other.sent)
}

// A member dies during the admission. The joiner starts without waiting for it.
func TestJoinerDoesNotWaitForDeadMember(t *testing.T) {
	w := newWorld(Config{}, 1)
	_ = w.proc.cfg.setDefaults() // this test uses no rendezvous
	w.proc.ground, w.proc.log = &silentGround{}, slog.New(slog.DiscardHandler)
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	(&joiner{proc: &w.proc}).connectMembers(ctx, nil)
	require.NoError(t, ctx.Err())
}

// unreachableGround is a Ground that reaches no peer, although all may be alive.
type unreachableGround struct{ silentGround }

func (f *unreachableGround) Peer(mesh.Nonce) Peer { return nil }
func (f *unreachableGround) Link(context.Context, []fault.Member) error {
	f.now += bootstrap.LinkTime
	return fmt.Errorf("rank 1: %w", context.DeadlineExceeded)
}

// Two joiners are admitted together, on hosts that cannot reach each other. The higher rank gives up, and the lower one then starts.
func TestJoinersThatCannotReachEachOther(t *testing.T) {
	ms := []fault.Member{{ID: fault.ID{Slot: 1, Inc: 2}}, {ID: fault.ID{Slot: 2, Inc: 2}}}
	for slot, most := range map[int]time.Duration{1: 2 * connectTimeout, 2: connectTimeout} {
		w, f := newWorld(Config{Rank: slot, Log: slog.New(slog.DiscardHandler)}, 1), &unreachableGround{}
		w.proc.ground = f
		err := (&joiner{proc: &w.proc}).connectMembers(t.Context(), ms)
		require.ErrorIs(t, err, ErrEvicted)
		require.ErrorContains(t, err, fmt.Sprintf("admitted as rank %d, but rank %d is unreachable", slot, 3-slot))
		require.Equal(t, most, f.now)
	}
}

// Operation 5 lies before the cut of one loss, and after the cut of the next. It must fail with the second loss on all members, whether
// or not the first has been reported yet.
func TestOperationFailsWithTheLossThatCutIt(t *testing.T) {
	long.Slow(t)
	for _, returned := range []bool{false, true} {
		g, first, second := worlds(t, 1, Config{})[0].Group, &RankLost{Epoch: 2}, &RankLost{Epoch: 3}
		require.True(t, g.driver.lock.tryLock())
		five, six := &Work{d: &g.driver, op: collectives.Op{Seq: 5}}, &Work{d: &g.driver, op: collectives.Op{Seq: 6}}
		g.driver.pipe.queue.works = []*Work{five, six}
		g.driver.pipe.applyEpoch(epochRecord{epoch: 2, cut: 5, loss: first})
		if returned {
			g.driver.pipe.losses.pending = nil
		}
		g.driver.pipe.applyEpoch(epochRecord{epoch: 3, cut: 4, loss: second})
		require.Same(t, first, six.err)
		require.Same(t, second, five.err, "returned: %v", returned)
	}
}

// The leader dies while this process waits in a Boundary, and the next leader chooses the same Boundary before the caller wakes. The
// caller must report to the new leader too.
func TestGateReportsReadyToNextLeader(t *testing.T) {
	h := worldHost{&World{}}
	h.Hold(2, Set{})
	_, first := h.gate.check(2)
	require.NotZero(t, first)
	h.Release()
	h.Hold(0, Set{})
	h.Hold(2, Set{})
	wait, next := h.gate.check(2)
	require.NotNil(t, wait)
	require.NotZero(t, next)
	require.NotEqual(t, first, next)
}

// A joiner is admitted while a loss is pending on the members. Their sends to it fail with that loss, so its receives must too.
// Otherwise it would wait, and the group would fail with a deadlock.
func TestJoinerMessagesFailWithPendingLoss(t *testing.T) {
	ws := worlds(t, 2, Config{})
	w := ws[0]
	fg := fault.Group{ID: 99, Slots: slots.Of(0, 1), Active: slots.Of(0, 1), Version: 1}
	loss := &RankLost{Slots: []int{1}, Epoch: 1}
	require.NoError(t, w.addInitialGroup(fg, groupRecord{opts: Options{Mode: Raise, Timeout: time.Second}, loss: loss}, w.views.current()))
	g := w.groups.get(99)
	require.Same(t, error(loss), g.Recv(t.Context(), U8(make([]byte, 1)), 1, 0))
	require.Same(t, error(loss), g.Send(t.Context(), U8(make([]byte, 1)), 1, 0))
}

// Any first call takes a joiner out of the Boundary at which it was admitted, even a receive or an operation that only returns a loss.
// Otherwise it would count one Boundary less than the others from then on.
func TestJoinerLeavesBoundaryWithFirstCall(t *testing.T) {
	ws := worlds(t, 2, Config{})
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	w := ws[1]
	over, end := context.WithCancel(ctx)
	end()
	for name, call := range map[string]func(){
		"a message received": func() {
			require.NoError(t, ws[0].Send(ctx, U8([]byte{1}), 1, 7))
			require.NoError(t, w.Recv(ctx, U8([]byte{0}), 0, 7))
		},
		"an operation that fails": func() {
			_, err := w.Do(over, &collectives.Call{Kind: collectives.Broadcast, Root: 7})
			require.Error(t, err)
		},
		"a work that fails": func() {
			_, err := w.Start(&collectives.Call{Kind: collectives.Broadcast, Root: 7})
			require.Error(t, err)
		},
		"a group made": func() {
			all(t, ws, func(w *World) error { _, err := w.Sub(ctx, nil, Options{}); return err })
		},
	} {
		w.boundaries.setJustJoined()
		p, err := w.Boundary(ctx, nil)
		require.NoError(t, err)
		entered := p.Count
		w.boundaries.setJustJoined()
		call()
		p, err = w.Boundary(ctx, nil)
		require.NoError(t, err)
		require.Equal(t, entered+1, p.Count, name)
	}
}

// A Boundary that is cancelled while a joiner waits keeps its number when it is called again, and all members admit the joiner there.
func TestCancelledBoundaryIsRepeated(t *testing.T) {
	ws := worlds(t, 3, Config{})
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	st := ws[0].proc.cfg.Store
	ws = lose(t, ws, 2)
	var newcomer errgroup.Group
	newcomer.Go(func() error {
		w, err := Join(ctx, Config{Rank: 2, Size: 3, Store: st, Rejoin: true})
		if err == nil {
			err = w.Close()
		}
		return err
	})
	for _, w := range ws {
		require.Eventually(t, func() bool { return w.Newcomers() == fault.SetOf(2) }, 10*time.Second, time.Millisecond)
		require.Eventually(t, func() bool { // entering a Boundary before the leader has chosen one would move the admission to the next
			w.gate.mu.Lock()
			defer w.gate.mu.Unlock()
			return w.gate.holdAt == 1
		}, 10*time.Second, time.Millisecond)
	}
	over, end := context.WithCancel(ctx)
	// the attach function cancels the context, as one that cannot produce its state should
	_, err := ws[0].Boundary(over, func() []byte { end(); return nil })
	require.ErrorIs(t, err, context.Canceled)
	require.Equal(t, []int{0, 1}, ws[0].activeRanks())
	_, err = ws[0].Boundary(over, nil)
	require.ErrorIs(t, err, context.Canceled)
	all(t, ws, func(w *World) error {
		for n := uint64(1); ; n++ {
			p, err := w.Boundary(ctx, nil)
			if err == nil && p.Count != n {
				err = fmt.Errorf("Boundary %d is counted as %d", n, p.Count)
			}
			if err != nil || len(p.Joined) > 0 {
				return err
			}
		}
	})
	require.NoError(t, newcomer.Wait())
}
