package metadata

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/serry-project/serry/internal/testing/harness"
)

const (
	patience = 30 * time.Second
	poll     = 20 * time.Millisecond
)

func serve(t *testing.T, h http.Handler) string {
	s := httptest.NewServer(h)
	t.Cleanup(s.Close)
	return s.URL
}

// withoutExtensions makes a server behave like Mooncake's: no leases, no conditions, and no second PUT of an rpc_meta key.
func withoutExtensions(s *Server) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header = http.Header{}
		key := r.URL.Query().Get("key")
		if status, _ := s.apply(http.MethodGet, key, nil, nil, 0); r.Method == http.MethodPut && writeOnce(key) && status == http.StatusOK {
			http.Error(w, "Duplicate rpc_meta key not allowed", http.StatusBadRequest)
			return
		}
		s.ServeHTTP(w, r)
	})
}

func dial(t *testing.T, url string, lease time.Duration) *Client {
	c, err := open(t.Context(), url, lease, nil)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func value(t *testing.T, c *Client, key string) string {
	v, err := c.Get(t.Context(), key)
	if errors.Is(err, ErrNotFound) {
		return "absent"
	} else if err != nil {
		return err.Error()
	}
	return string(v)
}

func crash(e *Entry) {
	e.stop()
	<-e.done
}

func testNames(t *testing.T, url string) {
	const key = "mooncake/rpc_meta/[::1]:80 a&b+é"
	ctx, a, b := t.Context(), dial(t, url, leaseTime), dial(t, url, leaseTime)
	require.Equal(t, "absent", value(t, b, key))
	first, err := a.Publish(ctx, key, []byte("1"), nil)
	require.NoError(t, err)
	require.NoError(t, first.Update(ctx, []byte("1")))
	require.NoError(t, first.Update(ctx, []byte("2")))
	require.Equal(t, "2", value(t, b, key))

	_, err = b.Publish(ctx, key, []byte("3"), func(_ context.Context, old []byte) bool { return string(old) != "2" })
	require.ErrorIs(t, err, ErrTaken)
	_, err = b.Publish(ctx, key, []byte("3"), func(context.Context, []byte) bool { return true })
	require.NoError(t, err)
	require.ErrorIs(t, first.Update(ctx, []byte("4")), ErrTaken)
	require.NoError(t, first.Close())
	require.Equal(t, "3", value(t, a, key), "the old owner must leave its successor's entry alone")
	require.NoError(t, b.Close())
	require.Equal(t, "absent", value(t, a, key))
	require.ErrorIs(t, first.Update(ctx, []byte("5")), ErrClosed)
}

func testRace(t *testing.T, url string) {
	var wg sync.WaitGroup
	errs := make([]error, 8)
	for i := range errs {
		c := dial(t, url, leaseTime)
		wg.Go(func() { _, errs[i] = c.Publish(t.Context(), "contested", []byte{'a' + byte(i)}, nil) })
	}
	wg.Wait()
	winners := 0
	for _, err := range errs {
		if err == nil {
			winners++
		} else {
			require.ErrorIs(t, err, ErrTaken)
		}
	}
	require.Equal(t, 1, winners)
}

func testLease(t *testing.T, url string, lease time.Duration) {
	living, dead := dial(t, url, lease), dial(t, url, lease)
	_, err := living.Publish(t.Context(), "living", []byte("1"), nil)
	require.NoError(t, err)
	e, err := dead.Publish(t.Context(), "dead", []byte("2"), nil)
	require.NoError(t, err)
	crash(e)
	require.Eventually(t, func() bool { return value(t, living, "dead") == "absent" && value(t, living, "living") == "1" }, patience, poll)
	require.NoError(t, e.Update(t.Context(), []byte("3")), "a process that was only stopped publishes again")
}

func TestHTTP(t *testing.T) {
	url := serve(t, NewServer())
	testNames(t, url+"/metadata")
	testRace(t, url)
	testLease(t, url+"/metadata/", 300*time.Millisecond)
}

func TestServerWithoutLeases(t *testing.T) { testNames(t, serve(t, withoutExtensions(NewServer()))) }

func TestEtcd(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	members, err := harness.StartEtcd(ctx, nil, t.TempDir(), 1, "--bcrypt-cost", "4")
	if errors.Is(err, harness.ErrNoEtcd) {
		t.Skip(err)
	}
	require.NoError(t, err)
	t.Cleanup(members[0].Kill)
	testNames(t, harness.EtcdURL(members))
	testRace(t, members[0].Addr)
	testLease(t, harness.EtcdURL(members), 2*time.Second)

	_, err = dial(t, harness.EtcdURL(members)+"/blue", leaseTime).Publish(ctx, "k", []byte("1"), nil)
	require.NoError(t, err)
	require.Equal(t, "1", value(t, dial(t, members[0].Addr, leaseTime), "blue/k"))

	admin, err := clientv3.New(clientv3.Config{Endpoints: []string{members[0].Addr}})
	require.NoError(t, err)
	defer admin.Close()
	_, err1 := admin.UserAdd(ctx, "root", "hunter/2")
	_, err2 := admin.UserGrantRole(ctx, "root", "root")
	_, err3 := admin.AuthEnable(ctx)
	require.NoError(t, errors.Join(err1, err2, err3))
	_, err = dial(t, "etcd://root:hunter%2F2@"+members[0].Addr, leaseTime).Publish(ctx, "private", []byte("1"), nil)
	require.NoError(t, err)
	_, err = Open(ctx, "etcd://root:hunter3@"+members[0].Addr, nil)
	require.ErrorContains(t, err, "invalid user ID or password")
	require.NotContains(t, err.Error(), "hunter")
}

func TestIPv6(t *testing.T) {
	l, err := net.Listen("tcp", "[::1]:0")
	if err != nil {
		t.Skip(err)
	}
	s := &http.Server{Handler: NewServer()}
	go func() { _ = s.Serve(l) }()
	t.Cleanup(func() { _ = s.Close() })
	testNames(t, "http://"+l.Addr().String()+"/metadata")
}

func TestServerRestart(t *testing.T) {
	var server atomic.Pointer[Server]
	server.Store(NewServer())
	c := dial(t, serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if s := server.Load(); s != nil {
			s.ServeHTTP(w, r)
		} else {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})), 300*time.Millisecond)
	e, err := c.Publish(t.Context(), "k", []byte("1"), nil)
	require.NoError(t, err)
	server.Store(nil)
	require.ErrorContains(t, e.Update(t.Context(), []byte("2")), "503")
	server.Store(NewServer())
	require.Eventually(t, func() bool { return value(t, c, "k") == "2" }, patience, poll)
}

func TestBadURLs(t *testing.T) {
	closed := httptest.NewServer(nil)
	closed.Close()
	host := closed.Listener.Addr().String()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	for url, want := range map[string]string{
		"":                                     "no endpoint",
		"redis://u:hunter2@" + host:            "unsupported scheme",
		"http://u:hunter2@":                    "malformed",
		"http://u:hunter2/x@" + host:           "percent-encode",
		"http://u:hunter2%@" + host:            "malformed",
		"http://u:hunter2@" + host:             "check that the server runs",
		"http://" + host + "/m?token=hunter2":  "check that the server runs",
		"etcd://u:hunter2@" + host + "/prefix": "check that etcd is running",
		"etcd://" + host + "?password=hunter2": "there is no option",
		"u:hunter2@" + host:                    "check that etcd is running",
	} {
		_, err := Open(ctx, url, nil)
		require.ErrorContains(t, err, want, url)
		require.NotContains(t, err.Error(), "hunter2")
	}
	_, err := dial(t, serve(t, NewServer())+"/wrong", leaseTime).Publish(t.Context(), "k", []byte("1"), nil)
	require.ErrorContains(t, err, "usually /metadata")
}

func TestRoutes(t *testing.T) {
	s, now := NewServer(), time.Now()
	s.now, s.capacity = func() time.Time { return now }, 1000
	do := func(method, target, body, lease string, status int, answer string) {
		t.Helper()
		w, r := httptest.NewRecorder(), httptest.NewRequest(method, target, io.NopCloser(strings.NewReader(body)))
		r.Header.Set(leaseHeader, lease)
		s.ServeHTTP(w, r)
		require.Equal(t, status, w.Code, w.Body)
		require.Contains(t, w.Body.String(), answer)
	}
	const rpc = "/metadata?key=mooncake%2Frpc_meta%2Fa"
	do("GET", "/health", "", "", 200, "OK")
	do("GET", "/metadata", "", "", 400, "key")
	do("GET", rpc, "", "", 404, "metadata not found")
	do("PUT", rpc, "1", "", 200, "")
	do("PUT", rpc, "1", "", 200, "")
	do("PUT", rpc, "2", "", 400, "Duplicate")
	do("POST", rpc, "2", "", 405, "")
	do("PUT", "/metadata?key=k", "1", "-1", 400, leaseHeader)
	do("PUT", "/metadata?key=k", strings.Repeat("x", MaxValue+1), "", 413, "at most")
	do("PUT", "/metadata?key=k", strings.Repeat("x", 600), "60000", 200, "")
	do("PUT", "/metadata?key=l", strings.Repeat("x", 600), "", 507, "full")
	now = now.Add(50 * time.Second)
	do("PUT", "/metadata?key=k", "renewed", "60000", 200, "")
	now = now.Add(50 * time.Second)
	do("GET", "/metadata?key=k", "", "", 200, "renewed")
	now = now.Add(50 * time.Second)
	do("GET", rpc, "", "", 200, "1")
	do("DELETE", rpc, "", "", 200, "")
	do("DELETE", rpc, "", "", 404, "")
	require.Zero(t, s.bytes, "an expired key that nobody asks for is swept")
}
