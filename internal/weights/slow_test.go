package weights

import (
	"context"
	"io"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/engineport"
	"github.com/serry-project/serry/internal/weights/verified"
	"github.com/serry-project/serry/transfer"
)

// slowRelay forwards connections to addr. Each carries 20 KB/s back.
func slowRelay(t *testing.T, addr string) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	forward := func(near net.Conn) {
		defer near.Close()
		far, err := net.Dial("tcp", addr)
		if err != nil {
			return
		}
		go func() { _, _ = io.Copy(far, near); _ = far.Close() }()
		for buffer := make([]byte, 1000); ; time.Sleep(50 * time.Millisecond) {
			n, err := far.Read(buffer)
			if err != nil {
				return
			}
			_, _ = near.Write(buffer[:n])
		}
	}
	go func() {
		for near, err := l.Accept(); err == nil; near, err = l.Accept() {
			go forward(near)
		}
	}()
	return l.Addr().String()
}

// Each takes at least twice as long as its patience.
func TestASlowHolderIsNotSilent(t *testing.T) {
	long.Slow(t)
	const patience = 3 * time.Second
	data := contents(all, 0)[0][:120_000]
	holder, n := config(t).Engine, &node{Config: config(t)}
	addr := slowRelay(t, holder.Addr())
	key, err := holder.Register(data, transfer.RegionOptions{})
	require.NoError(t, err)
	engineport.Handle(holder, func(context.Context, []byte) ([]byte, error) { return data, nil })
	peer, err := n.Engine.Connect(ctx, addr)
	require.NoError(t, err)

	_, answer, err := n.call(ctx, addr, patience, nil)
	require.NoError(t, err)
	require.Equal(t, data, answer)
	read := []transfer.Request{{Key: key, Local: make([]byte, len(data))}}
	require.NoError(t, verified.Read(ctx, peer, read, verified.Sum(0, data), verified.Options{Patience: patience}))
}

// Its engine still answers pings.
func TestAHolderThatHangsIsSilent(t *testing.T) {
	holder, n := config(t).Engine, &node{Config: config(t)}
	engineport.Handle(holder, func(ctx context.Context, _ []byte) ([]byte, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	})
	_, err := n.Engine.Connect(ctx, holder.Addr())
	require.NoError(t, err)
	_, _, err = n.call(ctx, holder.Addr(), 500*time.Millisecond, nil)
	require.ErrorIs(t, err, transfer.ErrTimeout)
}
