package mesh

import (
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"

	"github.com/stretchr/testify/require"
)

func TestAttend(t *testing.T) {
	const frames = 200
	var last atomic.Uint64
	rb := newRec()
	rb.frame = func(_ *Peer, f *device.Frame) { last.CompareAndSwap(f.Seq-1, f.Seq) }
	_, b, ab, _ := pair(t, newRec(), rb, func(c *Config) { c.Links = "tcp" }) // same host, so no heartbeat wakes the loop
	fetch := func(f *device.Frame) {
		require.NoError(t, ab.Send(f))
		for end := time.Now().Add(10 * time.Second); last.Load() < f.Seq; b.Poll() {
			require.True(t, time.Now().Before(end))
		}
	}
	b.Attend(true)
	before := rb.ticks.Load()
	for i := range uint64(frames) {
		f := frame(i+1, nil)
		f.Kind = []wire.Kind{wire.KindData, wire.KindP2P}[i%2]
		fetch(f)
	}
	require.Less(t, rb.ticks.Load()-before, int64(frames/10), "data wakes the loop")

	before = rb.ticks.Load()
	control := frame(frames+1, nil)
	control.Kind = wire.KindControl
	fetch(control)
	require.Eventually(t, func() bool { return rb.ticks.Load() > before }, 10*time.Second, time.Millisecond, "no Tick after a message")

	require.NoError(t, ab.Send(frame(frames+2, nil)))
	b.Attend(false)
	require.Eventually(t, func() bool { return last.Load() == frames+2 }, 10*time.Second, time.Millisecond, "what was left is not read")

	require.NoError(t, b.Close())
	b.Attend(true)
	require.False(t, b.Poll())
	b.Attend(false)
}

// If a caller attends but does not poll, the loop still reads the frames with its next heartbeat.
func TestAttendStalls(t *testing.T) {
	var came atomic.Bool
	rb := newRec()
	rb.frame = func(*Peer, *device.Frame) { came.Store(true) }
	_, b, ab, _ := pair(t, newRec(), rb, far())
	b.Attend(true)
	defer b.Attend(false)
	require.NoError(t, ab.Send(frame(1, nil)))
	require.Eventually(t, came.Load, 10*time.Second, time.Millisecond)
}

func TestAttendWritesTheBacklog(t *testing.T) {
	var came atomic.Int64
	var deaf sync.Mutex
	ra, rb := newRec(), newRec()
	rb.frame = func(*Peer, *device.Frame) { deaf.Lock(); came.Add(1); deaf.Unlock() }
	a, _, ab, ba := pair(t, ra, rb, func(c *Config) { c.Links = "tcp" })
	// Fix the size of the socket's buffer. The kernel could otherwise grow it beyond what a link may leave unacknowledged, and no backlog
	// would ever form.
	fd, _ := ba.base.Fd()
	require.NoError(t, syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_RCVBUF, 1<<20))
	f, sent := frame(1, make([]byte, wire.MaxPayload)), int64(0)
	f.Loan = new(device.Loan)
	fill := func() {
		deaf.Lock()
		defer deaf.Unlock()
		for ; !ab.base.Pending(); sent++ {
			require.NoError(t, ab.Send(f))
		}
	}
	const rounds = 8
	a.Attend(true)
	before := ra.ticks.Load()
	for range rounds {
		fill()
		for end := time.Now().Add(10 * time.Second); came.Load() < sent; a.Poll() {
			require.True(t, time.Now().Before(end))
		}
	}
	require.Less(t, ra.ticks.Load()-before, int64(rounds/2), "a backlog wakes the loop")
	fill()
	a.Attend(false)
	require.Eventually(t, func() bool { return came.Load() == sent }, 10*time.Second, time.Millisecond, "what was left is not written")
}

// Frames that arrive after a lingering caller has left are read, even if no heartbeat wakes the loop.
func TestLinger(t *testing.T) {
	var came atomic.Uint64
	rb := newRec()
	rb.frame = func(*Peer, *device.Frame) { came.Add(1) }
	_, b, ab, ba := pair(t, newRec(), rb, func(c *Config) { c.Links = "tcp" })
	linger := func() {
		for end := time.Now().Add(10 * time.Second); !b.loop.linger.on.Load(); b.Linger() {
			require.True(t, time.Now().Before(end))
			b.Attend(true)
		}
	}
	b.Attend(true)
	b.Linger()
	require.False(t, b.loop.linger.on.Load(), "after one operation")
	for i := range uint64(10) {
		linger()
		require.NoError(t, ab.Send(frame(i, nil)))
		require.Eventually(t, func() bool { return came.Load() > i }, 10*time.Second, time.Millisecond)
	}
	linger()
	require.NoError(t, ba.Send(frame(0, nil)))
	require.False(t, b.loop.linger.on.Load(), "an answer would wait")
}
