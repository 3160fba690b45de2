package pg

import (
	"context"
	"io"
	"net"
	"regexp"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"
)

// slowHandshakeStore is a store whose addresses lead through a relay that delays a handshake by seconds.
type slowHandshakeStore struct {
	rendezvous.Store
	t  *testing.T
	mu sync.Mutex
	by map[string]string

	pass func(to, from net.Conn) // relays the data of one direction
}

var tcpAddress = regexp.MustCompile(`127\.0\.0\.1:\d{5}`)

func (s *slowHandshakeStore) Get(ctx context.Context, key string) ([]byte, error) {
	b, err := s.Store.Get(ctx, key)
	return tcpAddress.ReplaceAllFunc(b, func(to []byte) []byte { return []byte(s.way(string(to))) }), err
}

func (s *slowHandshakeStore) way(to string) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.by[to] == "" {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(s.t, err)
		s.t.Cleanup(func() { _ = l.Close() })
		s.by[to] = l.Addr().String()
		go func() {
			for {
				c, err := l.Accept()
				if err != nil {
					return
				}
				d, err := net.Dial("tcp", to)
				if err != nil {
					_ = c.Close()
					return
				}
				go s.pass(c, d)
				go s.pass(d, c)
			}
		}()
	}
	return s.by[to]
}

// slowly relays data, and delays the first pieces.
func slowly(to, from net.Conn) {
	defer to.Close()
	b := make([]byte, 64<<10)
	for range 3 {
		n, err := from.Read(b)
		if err != nil {
			return
		}
		time.Sleep(500 * time.Millisecond)
		if _, err := to.Write(b[:n]); err != nil {
			return
		}
	}
	_, _ = io.Copy(to, from)
}

// Founders finish their handshakes, however long those take. An abandoned handshake would leave half a link, whose loss would end the
// founding.
func TestSlowHandshake(t *testing.T) {
	long.Slow(t)
	mem := rendezvous.NewMem()
	ctx := within(t, 20*time.Second)
	ws := make([]*World, 2)
	var eg errgroup.Group
	for r := range ws {
		eg.Go(func() (err error) {
			cfg := Config{Rank: r, Size: 2, Store: mem, Links: "tcp"}
			if r == 1 { // rank 1 is the one that dials
				cfg.Store = &slowHandshakeStore{Store: mem, t: t, by: map[string]string{}, pass: slowly}
			}
			ws[r], err = Join(ctx, cfg)
			return err
		})
	}
	require.NoError(t, eg.Wait())
	all(t, ws, func(w *World) error { return w.Leave(ctx) })
}

// throttled relays 2 MB per second.
func throttled(to, from net.Conn) {
	defer to.Close()
	b := make([]byte, 64<<10)
	for {
		n, err := from.Read(b)
		if err != nil {
			return
		}
		time.Sleep(time.Duration(n) * 500 * time.Nanosecond)
		if _, err := to.Write(b[:n]); err != nil {
			return
		}
	}
}

// The root's timeout expires while its data fills the link, so its question to the receiver is queued for seconds.
func TestAReceiverOnAFullLinkIsNotLate(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	mem, ctx := rendezvous.NewMem(), within(t, time.Minute)
	ws := make([]*World, 2)
	var eg errgroup.Group
	for r := range ws {
		eg.Go(func() (err error) {
			cfg := Config{Rank: r, Size: 2, Store: mem, Links: "tcp", HeartbeatLimit: 4 * time.Second, Options: Options{Timeout: 100 * time.Millisecond}}
			if r == 1 { // rank 1 is the one that dials
				cfg.Store = &slowHandshakeStore{Store: mem, t: t, by: map[string]string{}, pass: throttled}
			}
			ws[r], err = Join(ctx, cfg)
			if err == nil {
				t.Cleanup(func() { _ = ws[r].Close() })
			}
			return err
		})
	}
	require.NoError(t, eg.Wait())
	all(t, ws, func(w *World) error {
		_, err := w.Broadcast(ctx, U8(make([]byte, 16<<20)), 0)
		return err
	})
	require.EqualValues(t, 1, ws[0].Epoch())
}
