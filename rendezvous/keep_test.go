package rendezvous_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"
)

// keep makes members register their ranks with the store, until the test ends or the returned function is called.
func keep(t *testing.T, v vars, tell func(context.Context, rendezvous.Store) error) (end func()) {
	s, env, err := rendezvous.FromEnv(soon(t), v.get)
	require.NoError(t, err)
	require.NoError(t, s.Close())
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { env.Keep(ctx, tell) })
	end = func() { cancel(); wg.Wait() }
	t.Cleanup(end)
	return end
}

// Members register again with a restarted server, over either protocol, even if the first attempt fails.
func TestKeep(t *testing.T) {
	for _, scheme := range []string{"tcp", "torch"} {
		t.Run(scheme, func(t *testing.T) {
			server := serve(t)
			failed := false
			keep(t, vars{"RANK": "1", "WORLD_SIZE": "2", "SERRY_RENDEZVOUS": scheme + "://" + server.Addr()}, func(ctx context.Context, s rendezvous.Store) error {
				if !failed {
					failed = true
					return errors.New("not now")
				}
				return s.Set(ctx, "member", nil)
			})
			for range 3 {
				require.NoError(t, server.Store().Wait(soon(t), "serry/member"))
				require.NoError(t, server.Close())
				var err error
				server, err = rendezvous.Listen(soon(t), server.Addr(), nil)
				require.NoError(t, err)
			}
			require.NoError(t, server.Close())
		})
	}
}

// When rank 0 has gone, another rank serves the store, and all members register with it.
func TestKeepServes(t *testing.T) {
	long.Slow(t)
	server := serve(t)
	v, ends := torchrun(server.Addr()).with("WORLD_SIZE", "4"), map[int]func(){}
	for rank := 1; rank < 4; rank++ {
		ends[rank] = keep(t, v.with("RANK", fmt.Sprint(rank)), func(ctx context.Context, s rendezvous.Store) error {
			return s.Set(ctx, fmt.Sprint("rank", rank), nil)
		})
	}
	for rank := 1; rank < 4; rank++ {
		require.NoError(t, server.Store().Wait(soon(t), fmt.Sprint("serry/rank", rank)))
	}
	require.NoError(t, server.Close())
	for rank := 1; rank < 4; rank++ {
		s, err := rendezvous.Open(soon(t), "torch://"+server.Addr())
		require.NoError(t, err)
		for r := rank; r < 4; r++ {
			require.NoError(t, s.Wait(soon(t), fmt.Sprint("serry/rank", r)))
		}
		require.NoError(t, s.Close())
		ends[rank]() // this rank may be the one that serves the store
	}
}

// A client logs a warning while it waits for a missing server.
func TestWithLog(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	var out bytes.Buffer
	ctx, cancel := context.WithTimeout(t.Context(), 7*time.Second)
	defer cancel()
	_, err := rendezvous.Open(rendezvous.WithLog(ctx, slog.New(slog.NewTextHandler(&out, nil))), "tcp://"+net.JoinHostPort("127.0.0.1", harness.FreePort(t)))
	require.Error(t, err)
	require.Contains(t, out.String(), "the rendezvous does not answer yet")
	require.Contains(t, out.String(), "connection refused")
}
