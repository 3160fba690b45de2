package peernet

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
)

func TestCalls(t *testing.T) {
	a, b := pair(t, ChannelConfig{Name: "engine"})
	b.Handle(2, func(_ context.Context, from Address, _ []byte) ([]byte, error) { return from.Encode(), nil })
	b.Handle(3, func(context.Context, Address, []byte) ([]byte, error) { return nil, errors.New("no such region") })
	b.Handle(4, func(context.Context, Address, []byte) ([]byte, error) { return make([]byte, MaxMessage+1), nil })
	for name, p := range map[string]*Peer{"tcp": connect(t, a, b.addr.TCP[0]), "unix": a.Peer(b.e.Address())} {
		t.Run(name, func(t *testing.T) {
			var wg sync.WaitGroup
			for i := range 3 * maxCalls {
				wg.Go(func() {
					for j := range 5 {
						want := fmt.Append(make([]byte, j*3000), i)
						got, err := p.Call(short(t), methodEcho, want)
						assert.NoError(t, err)
						assert.Equal(t, want, got)
					}
				})
			}
			wg.Wait()
			require.Equal(t, b.Address(), p.Address())
			from, err := p.Call(short(t), 2, nil)
			require.NoError(t, err)
			require.Equal(t, a.Address().Encode(), from)

			large := bytes.Repeat([]byte("0123456789abcdef"), MaxMessage/16)
			got, err := p.Call(short(t), methodEcho, large)
			require.NoError(t, err)
			require.True(t, bytes.Equal(large, got))
			_, err = p.Call(short(t), methodEcho, append(large, 0))
			require.ErrorContains(t, err, "the limit is")
			_, err = p.Call(short(t), 3, nil)
			require.Equal(t, &HandlerError{"no such region"}, err)
			_, err = p.Call(short(t), 4, nil)
			require.ErrorContains(t, err, "the limit is")
			_, err = p.Call(short(t), 99, nil)
			require.ErrorContains(t, err, "does not know method 99")
			require.NoError(t, p.Err())
		})
	}
	echoes(t, connect(t, a, a.addr.TCP[0]))
}

// A handler has the caller's deadline and sees it give up. It delays no other call.
func TestBlockedHandler(t *testing.T) {
	a, b := pair(t, ChannelConfig{})
	began, ended := make(chan time.Time, 1), make(chan error, 1)
	b.Handle(2, func(ctx context.Context, _ Address, _ []byte) ([]byte, error) {
		deadline, _ := ctx.Deadline()
		began <- deadline
		<-ctx.Done()
		ended <- ctx.Err()
		return nil, ctx.Err()
	})
	p := a.Peer(b.Address())
	for _, end := range []string{"cancel", "close"} {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
		defer cancel()
		result := make(chan error, 1)
		go func() { _, err := p.Call(ctx, 2, nil); result <- err }()
		require.WithinDuration(t, time.Now().Add(10*time.Minute), await(t, began), time.Minute)
		echoes(t, p)
		if end == "cancel" {
			cancel()
			require.ErrorIs(t, await(t, result), context.Canceled)
		} else {
			require.NoError(t, b.Close())
			require.ErrorIs(t, await(t, result), device.ErrLost)
		}
		require.ErrorIs(t, await(t, ended), context.Canceled)
	}
}

// overCables returns a peer whose only paths to b are n cables.
func overCables(t *testing.T, a, b *Channel, n int) (*Peer, []*cable) {
	addr := b.Address()
	addr.Unix, addr.TCP = "", nil
	var cables []*cable
	for range n {
		cables = append(cables, newCable(t, b.addr.TCP[0]))
		addr.TCP = append(addr.TCP, cables[len(cables)-1].at)
	}
	return a.Peer(addr), cables
}

// The path is cut silently while a handler runs. The response comes over the other path, and the handler does not run again.
func TestCallMovesToAnotherPath(t *testing.T) {
	t.Parallel()
	a, b := pair(t, ChannelConfig{})
	p, cables := overCables(t, a, b, 2)
	cables[1].cut.Store(true)
	echoes(t, p)
	var runs atomic.Int32
	b.Handle(2, func(_ context.Context, _ Address, request []byte) ([]byte, error) {
		runs.Add(1)
		cables[request[0]].cut.Store(true)
		cables[1-request[0]].cut.Store(false)
		return request, nil
	})
	for i := range byte(2) {
		start := time.Now()
		got, err := p.Call(short(t), 2, []byte{i})
		require.NoError(t, err)
		require.Equal(t, []byte{i}, got)
		require.EqualValues(t, i+1, runs.Load())
		t.Log("moved after", time.Since(start))
	}
}

func TestSilenceIsNotLoss(t *testing.T) {
	t.Parallel()
	a, b := pair(t, ChannelConfig{})
	p, cables := overCables(t, a, b, 1)
	echoes(t, p)
	cables[0].cut.Store(true)
	_, err := p.Call(within(t, 2*moveAfter), methodEcho, nil)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.ErrorContains(t, err, "no answer from "+cables[0].at)
	require.NoError(t, p.Err())
	cables[0].cut.Store(false)
	echoes(t, p)
}

func TestCorruptRequestIsRepeated(t *testing.T) {
	a, b := pair(t, ChannelConfig{})
	p, cables := overCables(t, a, b, 1)
	echoes(t, p)
	cables[0].flip.Store(true)
	echoes(t, p)
	require.False(t, cables[0].flip.Load())
}

// A request that arrives late on a replaced connection does not run.
func TestReplacedConnectionIsIgnored(t *testing.T) {
	s := newServer(newTasks())
	s.handle(1, func(context.Context, Address, []byte) ([]byte, error) { t.Error("it ran"); return nil, nil })
	conn := func() *outbox {
		c, _ := net.Pipe()
		o := newOutbox(c)
		t.Cleanup(o.close)
		return o
	}
	old := conn()
	c := s.attach(testID, 1, nil, old)
	require.Same(t, c, s.attach(testID, 3, nil, conn()))
	require.Nil(t, s.attach(testID, 2, nil, conn()))
	require.False(t, s.take(c, old, Address{}, frame{typ: frameRequest, method: 1, id: 1, timeout: patience}))
	s.tasks.stop(nil)
}

func encodeFrames(frames ...frame) []byte {
	var b bytes.Buffer
	w := bufio.NewWriter(&b)
	for _, f := range frames {
		_ = f.write(w)
	}
	_ = w.Flush()
	return b.Bytes()
}

func FuzzReadFrame(f *testing.F) {
	f.Add(encodeFrames(frame{typ: frameRequest, method: 1, id: 2, timeout: 3, body: []byte("body")}))
	f.Fuzz(func(t *testing.T, in []byte) {
		if got, err := readFrame(bytes.NewReader(in)); err == nil {
			require.True(t, bytes.HasPrefix(in, encodeFrames(got)))
		}
	})
}

// FuzzServer sends frames with valid checksums and any content: three bytes give type, id and length of the body.
func FuzzServer(f *testing.F) {
	f.Add([]byte{frameAttach, 1, 24, frameRequest, 1, 5, frameRequest, 1, 5, frameForget, 1, 0, framePing, 0, 0, frameAttach, 2, 16})
	f.Fuzz(func(t *testing.T, in []byte) {
		var frames []frame
		for ; len(in) >= 3; in = in[3:] {
			frames = append(frames, frame{typ: in[0], method: methodEcho, id: uint64(in[1]), timeout: patience, body: make([]byte, in[2])})
		}
		s := newServer(newTasks())
		s.handle(methodEcho, echo)
		for range 2 {
			near, far := net.Pipe()
			go func() {
				_, _ = far.Write(encodeFrames(frames...))
				far.Close()
			}()
			s.serve(&Stream{Conn: near})
		}
		s.tasks.stop(nil)
		for _, c := range s.callers {
			require.LessOrEqual(t, len(c.calls), maxCalls)
		}
		s.forgetAll()
	})
}

func BenchmarkCall(b *testing.B) {
	x, y := pair(b, ChannelConfig{OnlyTCP: true})
	p, request := x.Peer(y.Address()), make([]byte, 64)
	for b.Loop() {
		if _, err := p.Call(b.Context(), methodEcho, request); err != nil {
			b.Fatal(err)
		}
	}
}
