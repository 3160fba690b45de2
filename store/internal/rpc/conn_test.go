package rpc

import (
	"bytes"
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
)

func FuzzReadFrame(f *testing.F) {
	frame := append(make([]byte, headBytes), "body"...)
	seal(frame, 3)
	f.Add(bytes.Repeat(frame, 2))
	f.Fuzz(func(t *testing.T, stream []byte) {
		near, far := net.Pipe()
		defer near.Close()
		go func() {
			_, _ = far.Write(stream)
			_ = far.Close()
		}()
		c, rest := NewConn(near), stream
		for kind, body, err := c.ReadFrame(); err == nil; kind, body, err = c.ReadFrame() {
			frame := append(make([]byte, headBytes), body...)
			seal(frame, kind)
			require.True(t, bytes.HasPrefix(rest, frame))
			rest = rest[len(frame):]
		}
	})
}

func TestOutboxKeepsTheOrderWhileTheReaderIsBehind(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	near, err := net.Dial("tcp", l.Addr().String())
	require.NoError(t, err)
	defer near.Close()
	far, err := l.Accept()
	require.NoError(t, err)
	defer far.Close()

	const n = 1_500_000
	out, in := NewOutbox(NewConn(near)), NewConn(far)
	for i := range uint64(n) {
		out.Send(&protocol.Message{Op: protocol.Sync, Number: i})
		if i%5000 == 0 {
			out.Flush()
		}
	}
	out.Flush()
	var m protocol.Message
	for next := uint64(0); next < n; {
		_, body, err := in.ReadFrame()
		require.NoError(t, err)
		for d := (codec.Decoder{Rest: body}); len(d.Rest) > 0; next++ {
			m.Decode(&d)
			if m.Number != next {
				t.Fatalf("message %d came in place of %d", m.Number, next)
			}
		}
	}
	require.True(t, out.Drain())
}
