package etcdclient

import (
	"context"
	"errors"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/goleak"
	"google.golang.org/grpc/connectivity"

	"github.com/serry-project/serry/internal/testing/harness"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func start(t *testing.T, n int) []*harness.Etcd {
	members, err := harness.StartEtcd(within(t, time.Minute), nil, t.TempDir(), n, "--bcrypt-cost", "4", "--heartbeat-interval", "50", "--election-timeout", "500")
	if errors.Is(err, harness.ErrNoEtcd) {
		t.Skip(err)
	}
	require.NoError(t, err)
	for _, m := range members {
		t.Cleanup(m.Kill)
	}
	return members
}

func open(t *testing.T, url string) *Client {
	c, err := Open(url)
	require.NoError(t, err)
	t.Cleanup(c.Close)
	return c
}

func within(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

func put(ctx context.Context, etcd *clientv3.Client) (*clientv3.PutResponse, error) {
	return etcd.Put(ctx, "k", "v")
}

func TestMemberFails(t *testing.T) {
	t.Parallel()
	members := start(t, 3)
	c := open(t, harness.EtcdURL(members))
	_, err := Do(within(t, time.Minute), c, put)
	require.NoError(t, err)

	// The member in use hangs. It may be the leader.
	stopped := c.last.Load()
	members[stopped].Signal(syscall.SIGSTOP)
	require.Eventually(t, func() bool { return members[stopped].State() == "T" }, time.Minute, time.Millisecond)
	for range 10 {
		_, err = Do(within(t, time.Minute), c, put)
		require.NoError(t, err)
		require.NotEqual(t, stopped, c.last.Load())
	}

	// The last member is as one that is cut off: it takes connections, and has no leader.
	lease, err := c.Grant(within(t, time.Minute), 60)
	require.NoError(t, err)
	members[(stopped+1)%3].Kill()
	alone := members[(stopped+2)%3]
	c = open(t, alone.Addr)
	require.Eventually(t, func() bool {
		_, err := Do(within(t, 200*time.Millisecond), c, func(ctx context.Context, etcd *clientv3.Client) (int64, error) {
			return KeepAlive(ctx, etcd, lease.ID)
		})
		return errors.Is(err, rpctypes.ErrNoLeader)
	}, time.Minute, time.Millisecond)
	c = open(t, alone.Addr+","+start(t, 1)[0].Addr)
	for range 10 {
		_, err = Do(within(t, time.Minute), c, put)
		require.NoError(t, err)
	}
}

// A request dials a member that is down at once, instead of waiting for the reconnect back-off.
func TestRequestSkipsBackoff(t *testing.T) {
	m := open(t, "127.0.0.1:1").members[0]
	m.maxBackoff = time.Hour
	for range 3 {
		m.setProblem(nil)
		require.Eventually(t, func() bool {
			if etcd, err := m.connect(); err == nil {
				etcd.ActiveConnection().Connect()
			}
			return m.reason() != nil
		}, 30*time.Second, 10*time.Millisecond)
	}
}

func TestWarmConnectionsAndExpiredToken(t *testing.T) {
	t.Parallel()
	ctx, address := within(t, time.Minute), start(t, 1)[0].Addr
	c := open(t, address+","+address)
	c.Warm("k")
	for _, m := range c.members {
		require.Eventually(t, func() bool {
			m.mu.Lock()
			defer m.mu.Unlock()
			return m.etcd != nil && m.etcd.ActiveConnection().GetState() == connectivity.Ready
		}, 30*time.Second, 10*time.Millisecond)
	}

	admin, must := c.members[0].etcd, func(_ any, err error) { require.NoError(t, err) }
	must(admin.UserAdd(ctx, "root", "r"))
	must(admin.UserGrantRole(ctx, "root", "root"))
	must(admin.AuthEnable(ctx))
	root, err := open(t, "root:r@"+address).members[0].connect()
	require.NoError(t, err)
	must(root.UserChangePassword(ctx, "root", "r")) // invalidates the user's tokens, as expiry does
	must(put(ctx, root))

	// A refusal is returned without waiting for a member that is down.
	_, err = Do(ctx, open(t, "root:wrong@"+address+",127.0.0.1:1"), put)
	require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
	require.NoError(t, ctx.Err())
}

// The witness's tests have the options and the errors.
func TestParse(t *testing.T) {
	for url, want := range map[string]Config{
		" a,[::1]:1;::2 b ":              {Members: []string{"a:2379", "[::1]:1", "[::2]:2379", "b:2379"}},
		"ETCD://a:1/;etcd://b:2/":        {Members: []string{"a:1", "b:2"}},
		"etcds://u:p;@w@a, b/p/q,r@s/":   {Members: []string{"a:2379", "b:2379"}, Prefix: "p/q,r@s", User: "u", Password: "p;@w", Secure: true},
		"etcd://u:p@a;etcd://b/p?ttl=1h": {Members: []string{"a:2379", "b:2379"}, Prefix: "p", User: "u", Password: "p", TTL: time.Hour},
		"etcd://a//?compact=false":       {Members: []string{"a:2379"}, NoCompact: true},
	} {
		got, err := Parse(url)
		require.NoError(t, err, url)
		require.Equal(t, want, got, url)
	}
}

func FuzzParseMembers(f *testing.F) {
	f.Add("a:1/;etcd://[::1], b/p/q")
	f.Fuzz(func(t *testing.T, s string) {
		members, _ := parseMembers(s, "etcd")
		for _, member := range members {
			require.Contains(t, member, ":")
			require.NotContains(t, member, "/")
		}
	})
}
