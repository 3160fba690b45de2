package store_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/master"
)

// Each chunk needs about three seconds on this link, but its owner never stops delivering.
func TestNothingIsRepeatedOnASlowLink(t *testing.T) {
	t.Parallel()
	const size, attempts = 3 * mib, 3 // a stall of the machine may spoil an attempt
	network, err := harness.NewNetwork(2)
	if err != nil {
		t.Skip(err)
	}
	t.Cleanup(network.Close)
	pool, far := network.Hosts[0], network.Hosts[1]
	m := startProcess(t, "master", master.Config{Listen: pool.IP + ":0", Dir: t.TempDir()}, pool.In())
	startProcess(t, "client", store.Config{Master: m.address, Memory: 64 * mib}, pool.In())
	client := startProcess(t, "client", store.Config{Master: m.address}, far.In())
	if err := network.Limit(8e6); err != nil {
		t.Skip(err)
	}
	carried := func(sender *harness.Host, command string) float64 {
		before, err := sender.Sent()
		require.NoError(t, err)
		require.NoError(t, client.Tell("%s", command))
		answer, err := client.Line("did "+command+": ", patience)
		require.NoError(t, err)
		require.Equal(t, "<nil>", answer)
		after, err := sender.Sent()
		require.NoError(t, err)
		return float64(after-before) / size
	}
	var put, get float64
	for n := range attempts {
		put = carried(far, fmt.Sprintf("put key-%d %d 1", n, size))
		get = carried(pool, fmt.Sprintf("get key-%d %d", n, size))
		if max(put, get) < 1.15 {
			return
		}
	}
	t.Fatalf("the link carried %.2f times the bytes of a put, and %.2f times those of a get", put, get)
}
