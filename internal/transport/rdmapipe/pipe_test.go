//go:build linux

package rdmapipe

import (
	"encoding/binary"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/devicetest"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/device/stream"
	"github.com/serry-project/serry/device/tcp"
)

// end is a pipe with a hub of its own.
type end struct {
	*Pipe
	fd int
}

func connect(t testing.TB, here, there rdma.Messenger) (a, b end) {
	open := func(m rdma.Messenger) end {
		q, err := m.OpenMessages()
		require.NoError(t, err)
		p, err := NewHub(q).NewPipe(0)
		require.NoError(t, err)
		t.Cleanup(p.Close)
		p.hub.Arm()
		return end{p, q.Fd()}
	}
	a, b = open(here), open(there)
	require.NoError(t, a.Connect(b.Address()))
	require.NoError(t, b.Connect(a.Address()))
	return a, b
}

func simulated(t testing.TB, timeout time.Duration) *rdmatest.Adapter {
	a := (&rdmatest.Network{Timeout: timeout}).NewAdapter(rdma.Port{Device: "sim0", Number: 1, Fabric: rdma.InfiniBand})
	t.Cleanup(func() { require.Zero(t, a.Usage()) })
	return a
}

// link is a stream.Link with the polling that mesh does for it.
type link struct {
	*stream.Link
	rail end // zero while it is on a socket
}

func (l *link) Poll(fn func(*device.Frame)) (int, error) {
	if l.rail.Pipe != nil {
		l.rail.hub.Acknowledge()
		l.rail.hub.Arm()
	}
	return l.Link.Poll(fn)
}

func (l *link) Fd() (int, bool) {
	if l.rail.Pipe == nil || l.Down() != nil {
		return l.Link.Fd()
	}
	return l.rail.fd, false
}

// conform runs the conformance suite. Each cut takes the links from their rail to a socket, or back.
func conform(t *testing.T, adapters func(*testing.T) (here, there rdma.Messenger)) {
	devicetest.Run(t, func(t *testing.T) devicetest.Pair {
		here, there := adapters(t)
		a, b := &link{Link: tcp.New(tcp.Options{Peer: "rank 1"})}, &link{Link: tcp.New(tcp.Options{Peer: "rank 0"})}
		change := func() {
			hasA, genA := a.Reset()
			hasB, genB := b.Reset()
			if a.rail.Pipe == nil {
				a.rail, b.rail = connect(t, here, there)
				require.NoError(t, a.AttachPipe(a.rail.Pipe, hasB, genA))
				require.NoError(t, b.AttachPipe(b.rail.Pipe, hasA, genB))
				return
			}
			a.rail, b.rail = end{}, end{}
			fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM, 0)
			require.NoError(t, err)
			require.NoError(t, a.Attach(fds[0], hasB, genA))
			require.NoError(t, b.Attach(fds[1], hasA, genB))
		}
		change()
		return devicetest.Pair{A: a, B: b, NameA: "rank 0", NameB: "rank 1", Caps: a.Caps(), Limit: 5 * time.Minute, Cut: change, Gone: func() {
			a.Close()
			b.Fail(fmt.Errorf("%w: rank 0 has ended", device.ErrLost))
		}}
	})
}

func TestConformance(t *testing.T) {
	conform(t, func(t *testing.T) (here, there rdma.Messenger) {
		a := simulated(t, time.Millisecond)
		return a, a
	})
}

// Both ends send until they have no credit, and only then read.
func TestTwoFullEndsGoOn(t *testing.T) {
	adapter := simulated(t, time.Hour)
	a, b := connect(t, adapter, adapter)
	ends, buffer := [2]end{a, b}, make([]byte, 1<<20)
	for round := range 100 {
		var sent [2]int
		for i, e := range ends {
			for e.hub.Poll(); ; e.hub.Poll() {
				n, err := e.Send(buffer[:1+round*97])
				sent[i] += n
				if err != nil {
					require.Equal(t, unix.EAGAIN, err)
					break
				}
			}
			require.Positive(t, sent[i])
		}
		for i, e := range ends {
			e.hub.Poll()
			n, err := e.Recv(buffer)
			require.NoError(t, err)
			require.Equal(t, sent[1-i], n)
		}
	}
}

func TestCheckGivesUpOnlyASendThatStandsStill(t *testing.T) {
	adapter := simulated(t, time.Hour)
	a, _ := connect(t, adapter, adapter)
	for range 100 { // the receiver never reads
		_, _ = a.Send([]byte("frame"))
		a.hub.Poll()
		require.False(t, a.Check(3))
	}
	a, _ = connect(t, adapter, adapter)
	adapter.Set(rdmatest.State{Cut: true})
	a.Probe()
	for range 3 {
		require.False(t, a.Check(3))
	}
	require.True(t, a.Check(3))
	_, err := a.Recv(make([]byte, 1))
	require.ErrorIs(t, err, ErrStalled)
}

func TestAHubIsFullAndThenClosed(t *testing.T) {
	q, err := simulated(t, 0).OpenMessages()
	require.NoError(t, err)
	h := NewHub(q)
	var pipes []*Pipe
	for range rdma.MaxMessageConns {
		p, err := h.NewPipe(0)
		require.NoError(t, err)
		pipes = append(pipes, p)
	}
	_, err = h.NewPipe(0)
	require.Equal(t, ErrFull, err)
	for _, p := range pipes {
		require.False(t, h.Closed())
		p.Close()
	}
	_, err = h.NewPipe(0)
	require.Equal(t, ErrFull, err)
}

// A message either fails the pipe, or brings its bytes and no credit beyond the peer's ring.
func FuzzMessage(f *testing.F) {
	f.Add([]byte{1})
	f.Add(binary.LittleEndian.AppendUint32(nil, 1<<20))
	f.Add(append(binary.LittleEndian.AppendUint32(nil, 16), "bytes"...))
	f.Fuzz(func(t *testing.T, message []byte) {
		adapter := simulated(t, time.Hour)
		a, b := connect(t, adapter, adapter)
		message = message[:copy(a.out[0], message)]
		require.NoError(t, a.conn.Send([]uint32{uint32(len(message))}))
		require.True(t, b.hub.Poll())
		got := make([]byte, len(message)+1)
		n, err := b.Recv(got)
		if len(message) < headerBytes || binary.LittleEndian.Uint32(message) != b.size() {
			require.Equal(t, errMalformed, err)
		} else {
			require.Equal(t, message[headerBytes:], got[:n])
		}
	})
}
