package admin

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

var (
	quiet    = slog.New(slog.DiscardHandler)
	loopback = &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}
)

// pool is a master with its handler.
type pool struct {
	t      *testing.T
	master *master.Master
	server *Server
}

func newPool(t *testing.T) *pool {
	m, err := master.Start(t.Context(), master.Config{Log: quiet, Dir: t.TempDir(), ClientTTL: time.Minute})
	require.NoError(t, err)
	t.Cleanup(func() { _ = m.Close() })
	p := &pool{t, m, New(m, loopback, fixed(""), nil)}
	t.Cleanup(p.server.Close)
	return p
}

func (p *pool) client(cfg store.Config) *store.Client {
	cfg.Master, cfg.Log = p.master.Addr(), quiet
	c, err := store.Open(p.t.Context(), cfg)
	require.NoError(p.t, err)
	p.t.Cleanup(func() { _ = c.Close() })
	return c
}

func (p *pool) put(c *store.Client, keys ...string) {
	for _, key := range keys {
		require.NoError(p.t, c.Put(p.t.Context(), key, make([]byte, 100), store.PutOptions{}))
	}
}

// call makes a request such as "PUT /path BODY", with headers as pairs.
func call(h http.Handler, request string, headers ...string) *httptest.ResponseRecorder {
	parts := append(strings.SplitN(request, " ", 3), "")
	r, w := httptest.NewRequest(parts[0], "http://127.0.0.1:9003"+parts[1], strings.NewReader(parts[2])), httptest.NewRecorder()
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
		if headers[i] == "Host" {
			r.Host = headers[i+1]
		}
	}
	h.ServeHTTP(w, r)
	return w
}

// expect checks the status of an answer, and texts in its body.
func (p *pool) expect(request string, status int, texts ...string) string {
	p.t.Helper()
	w := call(p.server, request)
	require.Equal(p.t, status, w.Code, "%s: %s", request, w.Body)
	for _, text := range texts {
		require.Contains(p.t, w.Body.String(), text, request)
	}
	return w.Body.String()
}

func (p *pool) await(request, text string) {
	p.t.Helper()
	for end := time.Now().Add(time.Minute); !strings.Contains(call(p.server, request).Body.String(), text) && time.Now().Before(end); {
		time.Sleep(5 * time.Millisecond)
	}
	p.expect(request, 200, text)
}

func TestReadingRoutes(t *testing.T) {
	p := newPool(t)
	p.put(p.client(store.Config{Name: "one", Memory: 8 << 20}), "a", "b\n\xff")
	p.put(p.client(store.Config{Tenant: "other"}), "c")
	p.expect("GET /health", 200, `"service_ready":true`)
	p.expect("GET /role", 200, "leader")
	p.await("GET /ha_status", "serving")
	p.expect("GET /leader", 200, p.master.Addr())
	p.expect("GET /kv_events/status", 200, `"enabled":false`)
	p.await("GET /metrics/summary", "Keys: 3 ")
	p.expect("GET /query_key?key=a", 200, `"size_":100`)
	p.expect("GET /query_key?key=b%0A%FF", 200)
	p.expect("GET /query_key?key=c", 404, `"error_code":-704`)
	p.expect("GET /query_key?key=c&tenant_id=other", 200)
	p.expect("GET /batch_query_keys?keys=a,z", 200, `"ok":true`, `"error":"OBJECT_NOT_FOUND"`)
	p.expect("GET /batch_query_keys", 400)
	require.ElementsMatch(t, []string{"a", `"b\n\xff"`}, strings.Fields(p.expect("GET /get_all_keys", 200)))
	require.Equal(t, "one\n", p.expect("GET /get_all_segments", 200))
	p.expect("GET /get_segments_detail", 200, `"total_segments":1`, `"size_bytes":8388608`)
	p.expect("GET /query_segment?segment=one", 200, "Capacity(bytes) : 8388608\n")
	p.expect("GET /api/v1/segments/status?segment=one", 200, `"status_name":"OK"`)
	p.expect("GET /api/v1/segments/status?segment=two", 404, `"error_code":-101`)
	p.expect("GET /api/v1/objects?limit=1", 200, `"more":true`, `"segment":"one"`)
	p.expect("GET /api/v1/objects?pattern=(", 400)
	p.expect("GET /api/v1/objects?limit=1001", 400)
	p.expect("GET /nothing", 404)
}

func TestRemoveAll(t *testing.T) {
	p := newPool(t)
	c := p.client(store.Config{Memory: 8 << 20})
	p.put(c, "a", "b")
	p.put(p.client(store.Config{Tenant: "x"}), "a")
	p.put(p.client(store.Config{Tenant: "y"}), "a")
	p.expect("GET /api/v1/remove_all", 405)
	for _, query := range []string{"tenant=x", "tenant_id=x;force=true", "tenant_id=%zz", "force=maybe", "tenant_id="} {
		p.expect("POST /api/v1/remove_all?"+query, 400)
	}
	p.expect("POST /api/v1/remove_all?tenant_id=x&force=true", 200, `"removed_count":1`)
	p.await("GET /api/v1/status", `"name":"y"`)
	p.expect("POST /api/v1/remove_all?force=true", 200, `"removed_count":3`)
	_, err := c.Get(t.Context(), "a")
	require.ErrorIs(t, err, store.ErrNotFound)
}

func TestQuotas(t *testing.T) {
	p := newPool(t)
	c := p.client(store.Config{Memory: 8 << 20, Tenant: "a", Timeout: time.Minute})
	const route = " /api/v1/tenant_quotas?tenant_id=a "
	p.expect("PUT"+route+"\ufeff"+`{"requested_quota_bytes": "1 MB"}`, 200, `"requested_quota_bytes":1048576`)
	p.await("GET"+route, `"requested_quota_bytes":1048576`)
	require.ErrorIs(t, c.Put(t.Context(), "k", make([]byte, 2<<20), store.PutOptions{SpaceWait: time.Millisecond}), store.ErrQuota)
	for _, body := range []string{"", "{}", `{"requested_quota_bytes": 0}`, `{"requested_quota_bytes": -5}`, strings.Repeat(" ", maxBody+1)} {
		p.expect("PUT"+route+body, 400)
	}
	p.expect(`PUT /api/v1/tenant_quotas {"requested_quota_bytes": 1}`, 400)
	p.expect("GET /api/v1/tenant_quotas?tenant_id=z", 404)
	p.expect("DELETE"+route, 200)
	require.NoError(t, c.Put(t.Context(), "k", make([]byte, 2<<20), store.PutOptions{}))
	p.await("GET /api/v1/tenant_quotas", `"charged_bytes":2097152`)
}

func TestIgnoredFieldsAreReported(t *testing.T) {
	p := newPool(t)
	p.client(store.Config{Name: "one", Memory: 8 << 20})
	require.NotContains(t, p.expect(`PUT /api/v1/tenant_quotas?tenant_id=a {"requested_quota_bytes": 1}`, 200), "warnings")
	p.expect(`PUT /api/v1/tenant_quotas?tenant_id=a {"requested_quota_bytes": 1, "tier": "disk"}`, 200, `ignoring the field \"tier\"`)
	p.expect(`POST /api/v1/drain_jobs {"segments": ["one"], "target_segment": ["two"]}`, 200, `ignoring the field \"target_segment\"`)
}

func TestDrainJobs(t *testing.T) {
	p := newPool(t)
	first := p.client(store.Config{Name: "one", Memory: 8 << 20})
	p.put(first, "a", "b", "c")
	start := func(body string) string {
		var job struct {
			ID string `json:"job_id"`
		}
		require.NoError(t, json.Unmarshal([]byte(p.expect("POST /api/v1/drain_jobs "+body, 200)), &job))
		return "?job_id=" + job.ID
	}
	p.expect(`POST /api/v1/drain_jobs {"segments": ["two"]}`, 404)
	p.expect(`POST /api/v1/drain_jobs {"segments": ["one"], "target_segments": ["one"]}`, 400)
	p.expect(`POST /api/v1/drain_jobs {}`, 400)
	p.expect("GET /api/v1/drain_jobs/query?job_id=1", 404, "-1402")
	p.await("GET /api/v1/drain_jobs/query"+start(`{"segments": ["one"]}`), `"status_name":"FAILED"`)

	second := p.client(store.Config{Name: "two", Memory: 8 << 20})
	job := start(`{"segments": ["one"], "target_segments": ["two"], "max_concurrency": 4}`)
	p.await("GET /api/v1/drain_jobs/query"+job, `"status_name":"SUCCEEDED"`)
	p.expect("GET /api/v1/drain_jobs/query"+job, 200, `"succeeded_units":3`)
	p.await("GET /api/v1/segments/status?segment=one", "DRAINED")
	p.expect("POST /api/v1/drain_jobs/cancel"+job, 409)
	withoutJobs := New(p.master, loopback, fixed(""), nil)
	defer withoutJobs.Close()
	require.Contains(t, call(withoutJobs, "GET /api/v1/segments/status?segment=one").Body.String(), "DRAINED")
	require.NoError(t, first.Close())
	for _, key := range []string{"a", "b", "c"} {
		_, err := second.Get(t.Context(), key)
		require.NoError(t, err)
	}
}

func TestDrainJobCoversDisks(t *testing.T) {
	p := newPool(t)
	old := p.client(store.Config{Name: "old", Memory: 1 << 20, DiskDir: t.TempDir(), DiskBytes: 8 << 20})
	p.put(old, "a", "b", "c")
	require.NoError(t, old.Segments()[0].Drain(t.Context()))
	p.expect("GET /api/v1/segments/status?segment=old", 200, "DRAINING")
	start := func() string {
		var job struct {
			ID string `json:"job_id"`
		}
		require.NoError(t, json.Unmarshal([]byte(p.expect(`POST /api/v1/drain_jobs {"segments": ["old"]}`, 200)), &job))
		return "GET /api/v1/drain_jobs/query?job_id=" + job.ID
	}
	job := start()
	p.await(job, `"status_name":"FAILED"`)
	p.expect(job, 200, "3 on disks", `"failed_units":3`)

	p.client(store.Config{Name: "new", Memory: 1 << 20})
	job = start()
	p.await(job, `"status_name":"SUCCEEDED"`)
	p.expect(job, 200, `"succeeded_units":3`)
	p.expect("GET /api/v1/segments/status?segment=old", 200, "DRAINED")
}

func TestTroubleShowsInHealthAndMetrics(t *testing.T) {
	pool := info.Pool{Role: "leader", StateError: "no space left on device", Refused: []info.Peer{{Name: "old"}}}
	require.Subset(t, healthOf(pool), fields{"status": "degraded", "state_error": pool.StateError, "service_ready": true, "refused_peers": 1})
	metrics := call(metricsHandler(poolCollector{func() info.Pool { return pool }}), "GET /metrics").Body.String()
	require.Contains(t, metrics, "serry_store_state_writable 0\n")
	require.Contains(t, metrics, "serry_store_refused_peers 1\n")
}

func TestRecoveryAndFailingDisksShowInHealthAndMetrics(t *testing.T) {
	pool := info.Pool{Role: "recovering", Recovery: &info.Recovery{Segments: 3, Mounted: 1}}
	require.Subset(t, healthOf(pool), fields{"status": "ok", "ha_state": "recovering", "service_ready": false, "recovery": pool.Recovery})
	pool.Segments = []info.Segment{
		{Name: "a", Disk: true, State: "failing", Path: "/a", Error: "I/O error", IOErrors: 7}, {Name: "a", Disk: true, State: "away", Path: "/a"},
		{Name: "a", Disk: true, State: "ok", Path: "/b"},
	}
	require.Subset(t, healthOf(pool), fields{"status": "degraded", "failing_disks": []fields{{"segment": "a", "path": "/a", "error": "I/O error"}}})
	metrics := call(metricsHandler(poolCollector{func() info.Pool { return pool }}), "GET /metrics").Body.String()
	for _, line := range []string{
		`disk_failing{path="/a",segment="a"} 1`, `disk_failing{path="/b",segment="a"} 0`, `disk_errors_total{path="/a",segment="a"} 7`,
		`segments{state="failing"} 1`, "recovery_pending_segments 2",
	} {
		require.Contains(t, metrics, "serry_store_"+line+"\n")
	}
}

func TestForget(t *testing.T) {
	p := newPool(t)
	c := p.client(store.Config{Name: "ssd", DiskDir: t.TempDir(), DiskBytes: 8 << 20})
	p.expect("POST /api/v1/segments/forget?segment=ssd", 409)
	p.expect("POST /api/v1/segments/forget?segment=other", 404)
	p.expect("POST /api/v1/segments/forget", 400)
	require.NoError(t, c.Close())
	p.await("GET /api/v1/status", `"state":"away"`)
	p.expect("POST /api/v1/segments/forget?segment=ssd", 200)
	require.Eventually(t, func() bool { return len(p.master.Status().Segments) == 0 }, time.Minute, 5*time.Millisecond)
}

// The handlers are only told their addresses: nothing listens.
func TestGuard(t *testing.T) {
	p := newPool(t)
	everywhere := &net.TCPAddr{IP: net.IPv4zero}
	const change, read = "POST /api/v1/remove_all", "GET /health"
	for i, c := range []struct {
		bound   net.Addr
		token   string
		request string
		headers []string
		want    int
	}{
		{loopback, "", change, nil, 200},
		{loopback, "", change, []string{"Host", "localhost:1", "Origin", "http://localhost:1"}, 200},
		{loopback, "", read, []string{"Host", "[::1]:1"}, 200},
		{loopback, "", change, []string{"Origin", "http://site.example"}, 403},
		{loopback, "", change, []string{"Sec-Fetch-Site", "cross-site"}, 403},
		{loopback, "", change, []string{"Sec-Fetch-Site", "same-site"}, 403},
		{loopback, "", read, []string{"Host", "site.example:9003"}, 403},
		{loopback, "", read, []string{"Host", "127.0.0.1.site.example"}, 403},
		{loopback, "word", change, nil, 401},
		{loopback, "word", change, []string{"Host", "proxy.example", "Authorization", "Bearer word"}, 200},
		{everywhere, "", read, []string{"Host", "master.example"}, 200},
		{everywhere, "", change, nil, 403},
		{everywhere, "", change, []string{"Authorization", "Bearer "}, 403},
		{everywhere, "word", read, nil, 200},
		{everywhere, "word", change, []string{"Authorization", "Bearer wor"}, 401},
		{everywhere, "word", "DELETE /api/v1/tenant_quotas?tenant_id=a", nil, 401},
		{everywhere, "word", change, []string{"Authorization", "bearer word"}, 200},
	} {
		w := call(New(p.master, c.bound, fixed(c.token), nil), c.request, c.headers...)
		require.Equal(t, c.want, w.Code, "case %d: %s", i, w.Body)
		require.NotContains(t, w.Body.String(), "word")
	}
}

// scrape parses the metrics, and returns the sum of the series of each name.
func scrape(t *testing.T, h http.Handler) map[string]float64 {
	w := call(h, "GET /metrics")
	require.Equal(t, 200, w.Code, w.Body)
	parser := expfmt.NewTextParser(model.LegacyValidation)
	families, err := parser.TextToMetricFamilies(w.Body)
	require.NoError(t, err)
	sums := map[string]float64{}
	for name, family := range families {
		for _, m := range family.Metric {
			sums[name] += m.GetGauge().GetValue() + m.GetCounter().GetValue()
		}
	}
	return sums
}

func TestMetrics(t *testing.T) {
	p := newPool(t)
	c := p.client(store.Config{Name: `a "name"\`, Memory: 8 << 20})
	_, err := c.Allocate(t.Context(), 8<<20)
	require.NoError(t, err)
	p.put(c, "a", "b")
	for _, key := range []string{"a", "a", "z"} {
		_, _ = c.Get(t.Context(), key)
	}
	p.await("GET /api/v1/status", `"misses":1`)
	require.Subset(t, scrape(t, p.server), map[string]float64{
		"serry_store_objects": 2, "serry_store_gets_total": 3, "serry_store_put_bytes_total": 200, "serry_store_capacity_bytes": 16 << 20,
		"master_key_count": 2, "segment_total_capacity_bytes": 16 << 20, "valid_get_nums_": 2, "total_get_nums_": 3, "serry_store_role": 1,
	})
	require.Subset(t, scrape(t, Owner(c, nil)), map[string]float64{"serry_store_owner_connected": 1, "serry_store_owner_capacity_bytes": 16 << 20})
	require.Equal(t, 200, call(Owner(c, nil), "GET /healthz").Code)
	require.Contains(t, call(Owner(c, nil), "GET /metrics/transfer").Body.String(), "serry_transfer")

	standby := scrape(t, metricsHandler(poolCollector{func() info.Pool { return info.Pool{Role: "standby"} }}))
	require.Contains(t, standby, "serry_store_role")
	require.NotContains(t, standby, "master_key_count")
}

func FuzzKeyText(f *testing.F) {
	for _, key := range []string{"plain key", "東京", `"quoted"`, " edge", "a\nb", "\xff", "\x1b[2J", "a\u202eb"} {
		f.Add(key)
	}
	f.Fuzz(func(t *testing.T, key string) {
		text := KeyText(key)
		require.False(t, strings.ContainsFunc(text, func(r rune) bool { return !strconv.IsPrint(r) }), fmt.Sprintf("%q", text))
		if strings.HasPrefix(text, `"`) {
			text, _ = strconv.Unquote(text)
		}
		require.Equal(t, key, text)
	})
}

func TestStaleMasterIsNoLeader(t *testing.T) {
	role, state := haState(&info.Pool{Role: "stale"})
	require.Equal(t, []string{"stale", "stale"}, []string{role, state})
}

func fixed(token string) func() string { return func() string { return token } }
