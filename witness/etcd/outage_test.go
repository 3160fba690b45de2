package etcd

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/connectivity"

	"github.com/serry-project/serry/internal/harness"
)

// Every endpoint has a connection before a vote needs it.
func TestAllEndpointsStayConnected(t *testing.T) {
	members := start(t, 1)
	w := open(t, harness.EtcdURL(append(members, members[0])), "w")
	for _, e := range w.ends {
		require.Eventually(t, func() bool {
			e.mu.Lock()
			defer e.mu.Unlock()
			return e.c != nil && e.c.ActiveConnection().GetState() == connectivity.Ready
		}, 30*time.Second, 10*time.Millisecond)
	}
}

// A request dials an endpoint that is down at once, instead of waiting for the reconnect back-off.
func TestRequestSkipsBackoff(t *testing.T) {
	e := &endpoint{addr: "127.0.0.1:1", maxBackoff: time.Hour}
	defer e.close()
	o := &Options{DialTimeout: time.Second}
	for range 3 {
		e.note(nil)
		require.Eventually(t, func() bool {
			c, err := e.client(context.Background(), o)
			if err == nil {
				c.ActiveConnection().Connect()
			}
			return e.reason() != nil
		}, 30*time.Second, 10*time.Millisecond)
	}
}

// A vote succeeds on the first request after the login token has expired.
func TestExpiredToken(t *testing.T) {
	members := start(t, 1)
	admin, err := (&endpoint{addr: members[0].Addr}).client(t.Context(), &Options{})
	require.NoError(t, err)
	defer admin.Close()
	ctx := within(t, time.Minute)
	must := func(_ any, err error) { require.NoError(t, err) }
	must(admin.UserAdd(ctx, "root", "r"))
	must(admin.UserGrantRole(ctx, "root", "root"))
	must(admin.AuthEnable(ctx))
	w := open(t, "etcd://root:r@"+members[0].Addr, "w")
	require.NoError(t, w.Create(ctx, []byte("0")))
	c, err := w.ends[0].client(ctx, &w.opts)
	require.NoError(t, err)
	must(c.UserChangePassword(ctx, "root", "r")) // invalidates the user's tokens, as expiry does
	held, err := w.Swap(ctx, []byte("0"), []byte("1"))
	require.NoError(t, err)
	require.Equal(t, "1", string(held))
}
