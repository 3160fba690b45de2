package transfer_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/cluster/metadata"
	"github.com/serry-project/serry/transfer"
)

func scrape(t testing.TB, e *transfer.Engine) string {
	w := httptest.NewRecorder()
	e.Metrics().ServeHTTP(w, httptest.NewRequest("GET", "/metrics", nil))
	require.Equal(t, http.StatusOK, w.Code, w.Body)
	return w.Body.String()
}

var served = regexp.MustCompile(`serry_transfer_served_bytes_total\{.*\} (.*)`)

func servedBytes(t testing.TB, e *transfer.Engine) (sum float64) {
	for _, m := range served.FindAllStringSubmatch(scrape(t, e), -1) {
		n, err := strconv.ParseFloat(m[1], 64)
		require.NoError(t, err)
		sum += n
	}
	return sum
}

func TestFreeRefusesRegisteredMemory(t *testing.T) {
	for _, size := range []int{8192, 2 << 20} { // private, and shared
		target, e := open(t, transfer.Config{Links: "tcp"}), open(t, transfer.Config{})
		b, err := transfer.Alloc(size)
		require.NoError(t, err)
		copy(b, random(1, size))
		first, second, got := register(t, target, b[:100]), register(t, target, b[size-100:]), make([]byte, 100)
		require.NoError(t, target.Unregister(first))
		err = transfer.Free(b)
		require.ErrorIs(t, err, transfer.ErrInvalid)
		require.ErrorContains(t, err, "unregister it")

		register(t, e, got)
		p, _ := connect(t, e, target.Addr())
		require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, second, got), transfer.BatchOptions{}))
		require.Equal(t, b[size-100:], got)
		require.NoError(t, target.Close())
		require.NoError(t, transfer.Free(b))
	}
}

func TestBadRequests(t *testing.T) {
	for _, links := range []string{"auto", "tcp", "self"} {
		e := open(t, transfer.Config{})
		target := e
		if links != "self" {
			target = open(t, transfer.Config{Links: links})
		}
		remote, local := random(1, 200), make([]byte, 200)
		key := register(t, target, remote[:100])
		readOnly, err := target.Register(remote[100:], transfer.RegionOptions{ReadOnly: true})
		require.NoError(t, err)
		register(t, e, local[:100])
		p, _ := connect(t, e, target.Addr())
		for _, c := range []struct {
			request transfer.Request
			want    error
		}{
			{transfer.Request{Key: transfer.Key{ID: 77, Secret: 1}, Local: local[:1]}, transfer.ErrKey},
			{transfer.Request{Key: key, Offset: 99, Local: local[:2]}, transfer.ErrRange},
			{transfer.Request{Key: key, Offset: math.MaxUint64, Local: local[:2]}, transfer.ErrRange},
			{transfer.Request{Key: key, Local: local[99:101]}, transfer.ErrRange},
			{transfer.Request{Key: key, Local: local[150:]}, transfer.ErrRange},
			{transfer.Request{Op: transfer.Write, Key: readOnly, Local: local[:1]}, transfer.ErrAccess},
			{transfer.Request{Local: local[:1]}, transfer.ErrKey},
			{transfer.Request{Op: 2, Key: key, Local: local[:1]}, transfer.ErrInvalid},
		} {
			err := p.Transfer(t.Context(), append(one(transfer.Read, key, local[:5]), c.request), transfer.BatchOptions{Notification: []byte("x")})
			require.ErrorIs(t, err, c.want, links)
			require.ErrorContains(t, err, "request 1", links)
			require.ErrorContains(t, err, target.Addr())
			require.NotErrorIs(t, err, transfer.ErrMayLand)
		}
		_, err = p.Submit(make([]transfer.Request, transfer.MaxBatch+1), plain)
		require.ErrorIs(t, err, transfer.ErrInvalid)
		require.ErrorIs(t, p.Notify(t.Context(), make([]byte, transfer.MaxNotification+1)), transfer.ErrInvalid)

		require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, readOnly, local[100:]), transfer.BatchOptions{UnregisteredLocal: true}))
		require.Equal(t, remote[100:], local[100:])
		require.NoError(t, p.Transfer(t.Context(), nil, transfer.BatchOptions{Notification: []byte("only")}))
		over, cancel := context.WithCancel(t.Context())
		cancel()
		n, err := target.Notification(over)
		require.NoError(t, err)
		require.Equal(t, transfer.Notification{From: e.Name(), Message: []byte("only")}, n, "a failed batch notifies nobody")
		_, err = target.Notification(over)
		require.ErrorIs(t, err, context.Canceled)
	}
}

func TestRegions(t *testing.T) {
	e, b := open(t, transfer.Config{}), make([]byte, 100)
	second, err := e.Register(b[50:60], transfer.RegionOptions{Name: "k é", Listed: true})
	require.NoError(t, err)
	first := register(t, e, b[:50])
	_, err = e.Register(b[90:], transfer.RegionOptions{})
	require.NoError(t, err)
	for _, overlapping := range [][]byte{b, b[49:50], b[59:70], b[60:91], nil} {
		_, err = e.Register(overlapping, transfer.RegionOptions{})
		require.ErrorIs(t, err, transfer.ErrInvalid)
	}
	_, err = e.Register(b[60:70], transfer.RegionOptions{Name: "k é"})
	require.ErrorIs(t, err, transfer.ErrNameTaken)
	_, err = e.Register(b[60:70], transfer.RegionOptions{Name: strings.Repeat("x", transfer.MaxName+1)})
	require.ErrorIs(t, err, transfer.ErrInvalid)

	p, _ := connect(t, open(t, transfer.Config{}), e.Addr())
	list, err := p.Regions(t.Context())
	require.NoError(t, err)
	at := list[1].Addr
	require.Equal(t, []transfer.RegionInfo{{Name: "k é", Key: second, Addr: at + 50, Size: 10}, {Key: first, Addr: at, Size: 50}}, list)

	require.NoError(t, e.Unregister(second))
	require.ErrorIs(t, e.Unregister(second), transfer.ErrKey)
	_, err = e.Register(b[50:70], transfer.RegionOptions{Name: "k é"})
	require.NoError(t, err)
}

func TestBadSettingsAndPeers(t *testing.T) {
	e := open(t, transfer.Config{})
	for _, cfg := range []transfer.Config{{Links: "ib"}, {Timeout: -1}, {Name: "a\nb"}, {Metadata: "ftp://x"}, {Endpoint: e.Endpoint(), Listen: []string{"lo"}},
		{Listen: []string{"127.0.0.1,127.0.0.2"}}, {Listen: []string{"127.0.0.1:99999"}}, {Listen: []string{"192.0.2.1"}}} {
		_, err := transfer.Open(t.Context(), cfg)
		require.ErrorIs(t, err, transfer.ErrInvalid, "%+v", cfg)
	}
	_, err := transfer.Open(t.Context(), transfer.Config{Listen: []string{e.Addr()}})
	require.ErrorContains(t, err, e.Addr())
	_, err = transfer.Open(t.Context(), transfer.Config{Endpoint: e.Endpoint()})
	require.ErrorContains(t, err, "one transfer engine")

	web := httptest.NewServer(http.NotFoundHandler())
	_, err = e.Connect(t.Context(), web.Listener.Addr().String())
	require.ErrorIs(t, err, transfer.ErrProtocol)
	web.Close()
	_, err = e.Connect(t.Context(), web.Listener.Addr().String())
	require.ErrorIs(t, err, transfer.ErrPeerLost)
	_, err = transfer.Open(t.Context(), transfer.Config{Metadata: web.URL + "/metadata"})
	require.ErrorIs(t, err, transfer.ErrUnreachable)
	_, err = open(t, transfer.Config{Secret: "x", Metadata: "P2PHANDSHAKE"}).Connect(t.Context(), e.Addr())
	require.ErrorIs(t, err, transfer.ErrSecret)
	for _, name := range []string{"", "decode-0"} {
		_, err = e.Connect(t.Context(), name)
		require.ErrorIs(t, err, transfer.ErrInvalid)
	}
}

func TestNames(t *testing.T) {
	server := httptest.NewServer(metadata.NewServer())
	t.Cleanup(server.Close)
	url := server.URL + "/metadata"
	e, local := open(t, transfer.Config{Metadata: url}), make([]byte, 100)
	register(t, e, local)
	_, err := e.Connect(t.Context(), "decode 0/é")
	require.ErrorIs(t, err, transfer.ErrPeerLost)
	for seed := range byte(2) {
		target := spawn(t, spec{Name: "decode 0/é", Metadata: url, Size: 100, Seed: seed})
		_, err = transfer.Open(t.Context(), transfer.Config{Name: "decode 0/é", Metadata: url})
		require.ErrorIs(t, err, transfer.ErrNameTaken)
		require.ErrorContains(t, err, target.addr)
		require.NoError(t, move(e, "decode 0/é", transfer.Read, local))
		require.Equal(t, random(seed, 100), local)
		require.NoError(t, move(e, target.addr, transfer.Read, local), "an address works too")
		target.kill()
		require.ErrorIs(t, move(e, "decode 0/é", transfer.Read, local), transfer.ErrPeerLost)
	}
}

func TestSecretAndTLS(t *testing.T) {
	web := httptest.NewTLSServer(nil) // for its certificate
	web.Close()
	trust := &tls.Config{Certificates: web.TLS.Certificates, RootCAs: x509.NewCertPool()}
	trust.RootCAs.AddCert(web.Certificate())
	t.Setenv("SERRY_SECRET", "hunter2")
	target := open(t, transfer.Config{TLS: trust, Links: "tcp"})
	remote, local := random(1, 3<<20), make([]byte, 3<<20)
	register(t, target, remote)

	for _, cfg := range []transfer.Config{{TLS: trust, Secret: "other"}, {}, {TLS: &tls.Config{Certificates: trust.Certificates}}} {
		_, err := open(t, cfg).Connect(t.Context(), target.Addr())
		require.Error(t, err)
		require.NotContains(t, err.Error(), "hunter2")
	}
	e := open(t, transfer.Config{TLS: trust})
	register(t, e, local)
	p, key := connect(t, e, target.Addr())
	require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, local), plain))
	require.True(t, bytes.Equal(remote, local))
	require.Equal(t, "tls", p.Transport())
}

func TestMetrics(t *testing.T) {
	target, e := open(t, transfer.Config{Links: "tcp"}), open(t, transfer.Config{Name: `a"b`, MetricsAddr: "127.0.0.1:0"})
	local := make([]byte, 1000)
	register(t, target, make([]byte, 1000))
	register(t, e, local)
	require.NoError(t, move(e, target.Addr(), transfer.Write, local))
	response, err := http.Get("http://" + e.MetricsAddr() + "/metrics")
	require.NoError(t, err)
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Regexp(t, fmt.Sprintf(`serry_transfer_bytes_total\{op="write",path=".*",peer=%q\} 1000\n`, target.Addr()), string(page))
	require.Contains(t, string(page), fmt.Sprintf("serry_transfer_batches_total{outcome=\"ok\",peer=%q} 1\n", target.Addr()))
	require.Contains(t, scrape(t, target), `serry_transfer_served_bytes_total{op="write",peer="a\"b"} 1000`)
}

func TestManyCallersAndClose(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	for _, links := range []string{"auto", "tcp"} {
		const callers, size = 8, 100_000
		target, e := open(t, transfer.Config{Links: links}), open(t, transfer.Config{})
		key := register(t, target, make([]byte, callers*size))
		var group sync.WaitGroup
		for c := range callers {
			group.Go(func() {
				data, back := random(byte(c), size), make([]byte, size)
				for i := range 100 {
					p, err := e.Connect(t.Context(), target.Addr())
					if !assert.NoError(t, err) {
						return
					}
					n, o := 1+i*i*i%size, transfer.BatchOptions{UnregisteredLocal: true}
					r := []transfer.Request{{Op: transfer.Write, Key: key, Offset: uint64(c * size), Local: data[size-n:]}}
					assert.NoError(t, p.Transfer(t.Context(), r, o))
					r[0].Op, r[0].Local = transfer.Read, back[:n]
					assert.NoError(t, p.Transfer(t.Context(), r, o))
					assert.True(t, bytes.Equal(data[size-n:], back[:n]))
				}
			})
		}
		group.Wait()
		require.NoError(t, e.Close())
		require.NoError(t, target.Close())
		_, err := e.Connect(t.Context(), target.Addr())
		require.ErrorIs(t, err, transfer.ErrClosed)
		_, err = e.Notification(t.Context())
		require.ErrorIs(t, err, transfer.ErrClosed)
	}
}

func TestTransferDoesNotAllocate(t *testing.T) {
	if race.Enabled {
		t.Skip("the race detector allocates")
	}
	target, e, local := spawn(t, spec{Size: 1 << 20, Links: "tcp"}), open(t, transfer.Config{}), make([]byte, 1<<20)
	register(t, e, local)
	p, key := connect(t, e, target.addr)
	for _, requests := range [][]transfer.Request{one(transfer.Write, key, local[:4096]), one(transfer.Read, key, local)} {
		require.Zero(t, testing.AllocsPerRun(500, func() {
			if err := p.Transfer(context.Background(), requests, plain); err != nil {
				t.Fatal(err)
			}
		}))
	}
}
