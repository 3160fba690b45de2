package stream

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// loopback is the ends of a TCP connection. The second has little room, so a large frame waits in the first one's kernel.
func loopback(t *testing.T) (int, int) {
	l, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM, 0)
	require.NoError(t, err)
	defer unix.Close(l)
	require.NoError(t, unix.SetsockoptInt(l, unix.SOL_SOCKET, unix.SO_RCVBUF, 64<<10))
	require.NoError(t, unix.Bind(l, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}))
	require.NoError(t, unix.Listen(l, 1))
	if err := enableZeroCopy(l); err != nil {
		t.Skip("this kernel has no zero-copy send: ", err)
	}
	at, _ := unix.Getsockname(l)
	x, _ := unix.Socket(unix.AF_INET, unix.SOCK_STREAM, 0)
	require.NoError(t, unix.Connect(x, at))
	y, _, err := unix.Accept(l)
	require.NoError(t, err)
	return x, y
}

func overLoopback(t *testing.T, o Options) (a, b *Link) {
	x, y := loopback(t)
	a, b = New(o), New(o)
	t.Cleanup(func() { a.Close(); b.Close() })
	require.NoError(t, a.Attach(x, 0, 0))
	require.NoError(t, b.Attach(y, 0, 0))
	return a, b
}

func pollUntil(t *testing.T, a, b *Link, in *inOrder, done func() bool) {
	for end := time.Now().Add(10 * time.Second); !done(); {
		require.True(t, time.Now().Before(end))
		_, _ = a.Poll(nil)
		_, _ = b.Poll(in.frame)
	}
}

func TestZeroCopyLoanEndsEarly(t *testing.T) {
	for _, c := range []struct{ sum, lasting bool }{{true, true}, {true, false}, {false, true}} {
		a, b := overLoopback(t, Options{Sum: c.sum, ZeroCopy: ZeroCopyOn})
		f, in := data(0, wire.MaxPayload), inOrder{t: t}
		f.Loan = &device.Loan{Lasting: c.lasting}
		require.NoError(t, a.Send(f))
		woken, conn := false, a.conn.Load()
		a.o.Wake = func() { woken = true }
		conn.use() // as a Poll does
		defer conn.done()
		f.Loan.End()
		require.Equal(t, c.sum && c.lasting, woken)
		clear(f.Payload)
		if c.sum && c.lasting {
			pollUntil(t, a, b, &in, func() bool { return b.Down() != nil })
			require.ErrorIs(t, b.Down(), unix.ECONNRESET)
			join(t, a, b)
		}
		pollUntil(t, a, b, &in, func() bool { return in.next == 1 })
	}
}

func TestZeroCopyLoanEndsUnacknowledged(t *testing.T) {
	a, b := overLoopback(t, Options{Sum: true, ZeroCopy: ZeroCopyOn})
	f, in := data(0, wire.MaxPayload), inOrder{t: t}
	f.Loan = &device.Loan{Lasting: true}
	require.NoError(t, a.Send(f))
	pollUntil(t, a, b, &in, func() bool { return in.next == 1 })
	require.True(t, a.q.chunks[0].pinned)
	f.Loan.Received = true
	f.Loan.End()
	require.NoError(t, a.Down())
	require.False(t, f.Loan.Received)
}

func TestZeroCopyProbeOnLoopback(t *testing.T) {
	var log strings.Builder
	a, b := overLoopback(t, Options{Sum: true, ZeroCopy: ZeroCopyProbe, Log: slog.New(slog.NewTextHandler(&log, nil))})
	f, in := data(0, wire.MaxPayload), inOrder{t: t}
	f.Loan = &device.Loan{Lasting: true}
	require.NoError(t, a.Send(f))
	pollUntil(t, a, b, &in, func() bool { return in.next == 1 && a.conn.Load().zero.owed.Load() == 0 })
	require.Contains(t, log.String(), `on=false why="the kernel copies`)
}

func TestZeroCopyVerdict(t *testing.T) {
	for cost, want := range map[time.Duration]ZeroCopy{50: ZeroCopyOn, 95: ZeroCopyOff, 200: ZeroCopyOff} {
		z := zeroCopy{mode: ZeroCopyProbe}
		z.sample(z.way(), 1<<18, time.Second) // descheduled
		for range 2*probeSends - 1 {
			z.sample(z.way(), 1<<18, [...]time.Duration{100, cost}[z.way()])
		}
		require.Equal(t, want, z.mode, z.verdict)
	}
}
