package tcpproto

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/region"
)

const base = 0x1000

// A segment as Mooncake 0.3.13 sends it.
const theirSegment = `{"buffers":[{"addr":93989836615856,"length":32768,"name":"127.0.0.1:15018"}],"name":"127.0.0.1:15018","protocol":"tcp",` +
	`"rdma_server_name":"","tcp_data_host":"127.0.0.1","tcp_data_port":15924,"tcp_proto_version":2,"timestamp":"2026-12-26 01:55:28.855495"}`

// fixture is a target with one buffer at the address base.
type fixture struct {
	*Target
	memory        []byte
	key           device.Key
	notifications chan Notification
}

func (f *fixture) Segment(net.Addr) Segment { return Segment{Name: "target", DataPort: 1} }

func (f *fixture) Locate(addr, size uint64) (device.Key, uint64, bool) {
	n := uint64(len(f.memory))
	return f.key, addr - base, addr >= base && addr-base <= n && size <= n-(addr-base)
}

func (f *fixture) Notified(n Notification) error {
	f.notifications <- n
	return nil
}

func listen(t testing.TB, serve func(net.Conn)) net.Listener {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	if serve != nil {
		go func() {
			for c, err := l.Accept(); err == nil; c, err = l.Accept() {
				serve(c)
			}
		}()
	}
	return l
}

func newFixture(t testing.TB, size int) *fixture {
	// The race detector ignores memory outside the Go heap. Concurrent one-sided accesses are not ordered.
	memory, err := syscall.Mmap(-1, 0, size, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_ANON|syscall.MAP_PRIVATE)
	require.NoError(t, err)
	t.Cleanup(func() { _ = syscall.Munmap(memory) })
	return fixtureOver(t, memory)
}

func fixtureOver(t testing.TB, memory []byte) *fixture {
	var err error
	f, table := &fixture{memory: memory, notifications: make(chan Notification, 1)}, region.NewTable()
	f.key, err = table.Register(device.Span{Bytes: f.memory}, device.RemoteRead|device.RemoteWrite)
	require.NoError(t, err)
	f.Target = NewTarget(f, table, listen(t, nil), slog.New(slog.DiscardHandler))
	t.Cleanup(f.Close)
	return f
}

func (f *fixture) dial(t testing.TB) *net.TCPConn {
	c, err := dial(context.Background(), f.data.Addr().String())
	require.NoError(t, err)
	require.NoError(t, c.SetDeadline(time.Now().Add(30*time.Second)))
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func TestTransfer(t *testing.T) {
	for version := 1; version <= 2; version++ {
		t.Run(fmt.Sprint(version), func(t *testing.T) {
			const size, piece = 4 << 20, 8 << 10
			f, source, back := newFixture(t, size), make([]byte, size), make([]byte, size)
			_, _ = rand.Read(source)
			i := NewInitiator(f.data.Addr().String(), version, 2)
			defer i.Close()
			var requests []Request
			for at := 0; at < size; at += piece {
				requests = append(requests, Request{Addr: base + uint64(at), Local: source[at : at+piece]})
			}
			require.NoError(t, i.Transfer(t.Context(), device.Write, requests))
			require.True(t, bytes.Equal(source, f.memory))
			for _, addr := range []uint64{0, base - 1, base + size - 1, 1<<64 - 1} {
				for _, op := range []device.Op{device.Read, device.Write} {
					err := i.Transfer(t.Context(), op, []Request{{Addr: addr, Local: make([]byte, 2)}})
					require.Error(t, err)
					if version == 2 {
						require.ErrorIs(t, err, ErrRejected)
					}
				}
			}
			require.NoError(t, i.Transfer(t.Context(), device.Read, []Request{{Addr: base, Local: back}}))
			require.True(t, bytes.Equal(source, back))
		})
	}
}

func TestBytesOnTheWire(t *testing.T) {
	c := newFixture(t, 8).dial(t)
	const head = "\x02\x00\x00\x00\x00\x00\x00\x00\x00\x10\x00\x00\x00\x00\x00\x00"
	_, err := io.WriteString(c, head+"\x81garbagehi"+head+"\x00garbage")
	require.NoError(t, err)
	require.NoError(t, c.CloseWrite())
	answer, err := io.ReadAll(c)
	require.NoError(t, err)
	require.Equal(t, "\x00\x00\x00\x00VTCMhi", string(answer))

	s, err := DecodeSegment([]byte(theirSegment))
	require.NoError(t, err)
	require.Equal(t, []Buffer{{"127.0.0.1:15018", 93989836615856, 32768}}, s.Buffers)
	_, err = DecodeSegment([]byte(`{"name":"a","protocol":"rdma"}`))
	require.ErrorContains(t, err, "MC_FORCE_TCP")
	require.Equal(t, "mooncake/ram/a:1 mooncake/c/rpc_meta/a:1", Keys{}.Segment("a:1")+" "+Keys{"c"}.Location("a:1"))
}

func TestNothingLandsAfterRevoke(t *testing.T) {
	f := newFixture(t, 4)
	c := f.dial(t)
	_, err := c.Write(append(header{4, base, device.Write, true}.append(nil), "ab"...))
	require.NoError(t, err)
	require.Eventually(t, func() bool {
		b := make([]byte, 2)
		return exchange(f.dial(t), device.Read, true, []Request{{Addr: base, Local: b}}) == nil && string(b) == "ab"
	}, 30*time.Second, 10*time.Millisecond)
	f.table.Revoke(f.key) // while the writer stalls
	_, _ = io.WriteString(c, "cd")
	answer, _ := io.ReadAll(c)
	require.Empty(t, answer)
	require.Equal(t, "ab\x00\x00", string(f.memory))
}

func TestStalledPeers(t *testing.T) {
	f := newFixture(t, 4)
	f.mu.Lock()
	f.stall = 20 * time.Millisecond
	f.mu.Unlock()
	idle, stalled := f.dial(t), f.dial(t)
	_, err := stalled.Write(header{4, base, device.Write, true}.append(nil))
	require.NoError(t, err)
	_, err = stalled.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
	require.NoError(t, idle.SetReadDeadline(time.Now().Add(100*time.Millisecond)))
	_, err = idle.Read(make([]byte, 1))
	require.ErrorContains(t, err, "timeout", "an idle connection stays open")

	silent := listen(t, nil).Addr().String()
	ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()
	err = NewInitiator(silent, 2, 1).Transfer(ctx, device.Write, []Request{{Addr: base, Local: make([]byte, 32<<20)}})
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.ErrorIs(t, err, device.ErrMayLand)
}

func TestHandshake(t *testing.T) {
	f := newFixture(t, 4)
	ctx, addr := t.Context(), listen(t, f.ServeHandshake).Addr().String()
	s, err := ExchangeSegments(ctx, addr, Segment{})
	require.NoError(t, err)
	require.Equal(t, "target", s.Name)
	require.NoError(t, Probe(ctx, addr))
	sent := Notification{"a\"b", "é\n\x00"}
	require.NoError(t, Notify(ctx, addr, sent))
	require.Equal(t, sent, <-f.notifications)
	require.ErrorContains(t, Notify(ctx, addr, Notification{Message: strings.Repeat("x", MaxNotification+1)}), "at most")
	text, err := call(ctx, addr, typeConnection, struct{}{})
	require.NoError(t, err)
	require.Contains(t, string(text), "reply_msg")

	other := listen(t, func(c net.Conn) {
		defer c.Close()
		_, _ = io.WriteString(c, "SSH-2.0-OpenSSH\r\n")
		_, _ = io.Copy(io.Discard, c)
	})
	require.ErrorIs(t, Probe(ctx, other.Addr().String()), ErrProtocol)
	require.NoError(t, other.Close())
	require.ErrorIs(t, Probe(ctx, other.Addr().String()), ErrUnreachable)
}

func FuzzHandshake(f *testing.F) {
	f.Add([]byte("\x04\x00\x00\x00\x00\x00\x00\x00\x03{}\n"))
	f.Add([]byte("\x1e\x00\x00\x00\x00\x00\x00\x00\x02" + `{"name":"a","notify_msg":"b"}`))
	f.Fuzz(func(t *testing.T, b []byte) {
		kind, text, err := readFrame(bytes.NewReader(b))
		if err != nil {
			return
		}
		var out bytes.Buffer
		require.NoError(t, writeFrame(&out, kind, answer(&fixture{notifications: make(chan Notification, 1)}, nil, kind, text)))
		again, _, err := readFrame(&out)
		require.NoError(t, err)
		require.Equal(t, kind, again)
	})
}

func FuzzSegment(f *testing.F) {
	f.Add([]byte(theirSegment))
	f.Add([]byte(`{"ip_or_host_name":"::1","rpc_port":16847}`))
	f.Fuzz(func(t *testing.T, b []byte) {
		s, _ := DecodeSegment(b)
		for _, buffer := range s.Buffers {
			require.GreaterOrEqual(t, buffer.Addr+buffer.Length, buffer.Addr)
		}
		if l, err := DecodeLocation(b); err == nil {
			require.NotZero(t, l.Port)
		}
	})
}

// FuzzDataPort sends any bytes to a target, which must keep to its buffer, and answers an initiator with them.
func FuzzDataPort(f *testing.F) {
	f.Add(append(header{2, base, device.Write, true}.append(nil), "hi"...))
	f.Add(header{1<<64 - 1, base + 1, device.Read, false}.append(nil))
	f.Add([]byte("\x00\x00\x00\x00VTCMhi"))
	target := newFixture(f, 64)
	memory := target.memory
	target.memory = memory[:32]
	f.Fuzz(func(t *testing.T, b []byte) {
		c := target.dial(t)
		_ = c.SetLinger(0)
		_, _ = c.Write(b)
		_ = c.CloseWrite()
		_, _ = io.Copy(io.Discard, c)
		require.Equal(t, make([]byte, 32), memory[32:])

		got := make([]byte, 2)
		if exchange(struct {
			io.Reader
			io.Writer
		}{bytes.NewReader(b), io.Discard}, device.Read, true, []Request{{Addr: base, Local: got}}) == nil {
			require.Equal(t, "\x00\x00\x00\x00VTCM"+string(got), string(b[:10]))
		}
	})
}
