package pg

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"
)

// All ranks are restarted on their old ports, while the rendezvous still has their old world. They must not mistake each other's new
// listeners for members of that world.
func TestRestartAtFixedPorts(t *testing.T) {
	long.Slow(t)
	ctx, store := within(t, time.Minute), rendezvous.NewMem()
	listen := []string{"127.0.0.1:0", "127.0.0.1:0"}
	for range 2 {
		var joining errgroup.Group
		ws, es := make([]*World, 2), make([]*endpoint.Endpoint, 2)
		for r := range ws {
			e, err := endpoint.Open(ctx, endpoint.Config{Listen: listen[r : r+1], SocketDir: t.TempDir()}) // each rank acts as a host of its own
			require.NoError(t, err)
			es[r], listen[r] = e, e.Addr()
			joining.Go(func() (err error) {
				ws[r], err = Join(ctx, Config{Rank: r, Size: 2, Store: store, Endpoint: e})
				return err
			})
		}
		require.NoError(t, joining.Wait())
		all(t, ws, func(w *World) error { _, err := w.Barrier(ctx); return err })
		for r, w := range ws {
			require.NoError(t, w.Close())
			require.NoError(t, es[r].Close())
		}
	}
}
