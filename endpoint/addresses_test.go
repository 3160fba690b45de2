//go:build linux

package endpoint_test

import (
	"net/netip"
	"os"
	"strconv"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// receivedAt returns how many bytes this process's TCP connections from or to an IPv4 address have received.
func receivedAt(t *testing.T, address string) (n uint64) {
	files, err := os.ReadDir("/proc/self/fd")
	require.NoError(t, err)
	is := func(a unix.Sockaddr, _ error) bool {
		inet, ok := a.(*unix.SockaddrInet4)
		return ok && netip.AddrFrom4(inet.Addr).String() == address
	}
	for _, file := range files {
		fd, _ := strconv.Atoi(file.Name())
		info, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
		if err == nil && (is(unix.Getsockname(fd)) || is(unix.Getpeername(fd))) {
			n += info.Bytes_received
		}
	}
	return n
}

func TestLargeCollectivesUseAllAddresses(t *testing.T) {
	const second = "127.0.0.58"
	ctx := t.Context()
	store, err := rendezvous.Listen(ctx, "127.0.0.1:0", nil)
	require.NoError(t, err)
	defer store.Close()
	var worlds [2]*pg.World
	onBoth := func(f func(rank int) error) {
		var wg sync.WaitGroup
		for rank := range worlds {
			wg.Go(func() { assert.NoError(t, f(rank)) })
		}
		wg.Wait()
		require.False(t, t.Failed())
	}
	onBoth(func(rank int) error {
		e, err := endpoint.Open(ctx, endpoint.Config{Listen: []string{"127.0.0.1", second}})
		if err != nil {
			return err
		}
		t.Cleanup(func() { _ = e.Close() })
		worlds[rank], err = join(store.Addr(), pg.Config{Name: "b", Rank: rank, Endpoint: e, Links: "tcp"})
		return err
	})
	defer onBoth(func(rank int) error { return worlds[rank].Leave(ctx) })
	for name, op := range map[string]func(w *pg.World, out, in pg.Buffer) (pg.Result, error){
		"all_reduce": func(w *pg.World, out, in pg.Buffer) (pg.Result, error) { return w.AllReduce(ctx, out, in, pg.Sum) },
		"all_to_all": func(w *pg.World, out, in pg.Buffer) (pg.Result, error) { return w.AllToAll(ctx, out, in, nil, nil) },
	} {
		before := receivedAt(t, second)
		for round := 0; receivedAt(t, second) < before+1<<20; round++ { // the connections to the second address open in the background
			require.Less(t, round, 200, "%s does not use the second address", name)
			onBoth(func(rank int) error {
				_, err := op(worlds[rank], pg.I64(make([]int64, 1<<20)), pg.I64(make([]int64, 1<<20)))
				return err
			})
		}
	}
}
