package transfer_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/transfer"
)

func TestConnectionsSurviveIdleness(t *testing.T) {
	long.Only(t)
	t.Parallel()
	e, local := open(t, transfer.Config{}), make([]byte, 4<<20)
	register(t, e, local)
	peers := map[string]*transfer.Peer{}
	for _, s := range []spec{{}, {ForbidCMA: true}, {Links: "tcp"}} {
		s.Size = len(local)
		addr := spawn(t, s).addr
		require.NoError(t, move(e, addr, transfer.Write, local))
		peers[addr], _ = connect(t, e, addr)
	}
	time.Sleep(3 * time.Minute)
	for addr, before := range peers {
		require.NoError(t, move(e, addr, transfer.Write, local))
		after, _ := connect(t, e, addr)
		require.Same(t, before, after)
		require.Contains(t, scrape(t, e), fmt.Sprintf("serry_transfer_retries_total{peer=%q} 0\n", addr))
	}
}
