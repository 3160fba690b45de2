package discover

import (
	"context"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParse(t *testing.T) {
	for text, want := range map[string]Target{
		" http://a:1/ ":                    {URL: "http://a:1", Host: "a"},
		"a:1":                              {URL: "http://a:1", Host: "a"},
		"a:1?lockstep=b":                   {URL: "http://a:1", Host: "a", Lockstep: "b"},
		"a:1?group=b":                      {URL: "http://a:1", Host: "a", Group: "b"},
		"HTTPS://a/x/v1/":                  {URL: "https://a/x", Host: "a"},
		"http://[::1]:1?events=2&replay=3": {URL: "http://[::1]:1", Host: "::1", Events: 2, Replay: 3},
	} {
		got, err := Parse(text, 0)
		require.NoError(t, err, text)
		require.Equal(t, want, got)
	}
	for _, text := range []string{"", "tcp://a:1", "http://a:99999", "http://u:secret@a", "http://u:secret@a:x", "a:1?event=2", "a:1?events=x", "a:1?replay=2", "dns+http://a"} {
		_, err := Parse(text, 0)
		require.Error(t, err, text)
		require.NotContains(t, err.Error(), "secret")
	}
}

func TestDNS(t *testing.T) {
	source, err := Parse("dns+http://prefill:80?events=5", 9)
	require.NoError(t, err)
	var failure error
	addresses := []string{"10.0.0.1", "fd00::1"}
	source.(*DNS).Lookup = func(_ context.Context, host string) ([]string, error) {
		require.Equal(t, "prefill", host)
		return addresses, failure
	}
	targets, err := source.Targets(t.Context())
	require.NoError(t, err)
	require.Equal(t, []Target{{"http://10.0.0.1:80", "10.0.0.1", 9, 5, 0, "", "", false}, {"http://[fd00::1]:80", "fd00::1", 9, 5, 0, "", "", false}}, targets)
	for _, notFound := range []bool{true, false} {
		addresses, failure = nil, &net.DNSError{IsNotFound: notFound}
		_, err = source.Targets(t.Context())
		require.Equal(t, notFound, err == nil, "only a name that does not exist removes the engines")
	}
}

func TestPods(t *testing.T) {
	const ready = `"conditions":[{"type":"Ready","status":"True"}]`
	api := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer new" || r.URL.Path != "/api/v1/namespaces/team/pods" || r.FormValue("labelSelector") != "a=b,c in (d)" {
			w.WriteHeader(http.StatusForbidden)
			fmt.Fprint(w, `{"kind":"Status","message":"pods is forbidden"}`)
			return
		}
		fmt.Fprint(w, `{"kind":"PodList","items":[
			{"spec":{"containers":[{"ports":[{"name":"bootstrap","containerPort":2},{"name":"http","containerPort":1},{"name":"kv-events","containerPort":3},
				{"name":"kv-replay","containerPort":4}]}]},"status":{"podIP":"10.0.0.1",`+ready+`}},
			{"metadata":{"deletionTimestamp":"2026-01-01T00:00:00Z"},"status":{"podIP":"10.0.0.2",`+ready+`}},
			{"status":{"podIP":"10.0.0.3","phase":"Pending","conditions":[{"type":"Ready","status":"False"}]}},
			{"metadata":{"name":"b"},"status":{"podIP":"10.0.0.4",`+ready+`}}]}`)
	}))
	defer api.Close()
	account := t.TempDir()
	write := func(name, text string) {
		require.NoError(t, os.WriteFile(filepath.Join(account, name), []byte(text), 0o600))
	}
	write("ca.crt", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: api.Certificate().Raw})))
	write("namespace", "team\n")
	write("token", "old")
	t.Setenv("KUBERNETES_SERVICE_HOST", "")
	_, err := NewCluster("", "", account)
	require.ErrorContains(t, err, "--kube-api")

	host, port, _ := net.SplitHostPort(api.Listener.Addr().String())
	t.Setenv("KUBERNETES_SERVICE_HOST", host)
	t.Setenv("KUBERNETES_SERVICE_PORT", port)
	cluster, err := NewCluster("", "", account)
	require.NoError(t, err)
	pods := cluster.Pods("a=b,c in (d)", "")
	_, err = pods.Targets(t.Context())
	require.ErrorContains(t, err, "pods is forbidden")
	write("token", "new\n")
	targets, err := pods.Targets(t.Context())
	require.NoError(t, err)
	require.Equal(t, []Target{{"http://10.0.0.1:1", "10.0.0.1", 2, 3, 4, "", "", false}, {URL: "http://10.0.0.4:8000", Host: "10.0.0.4"}}, targets)
	_, err = cluster.Pods("a=b,c in (d)", "api").Targets(t.Context())
	require.ErrorContains(t, err, `pod b has no port named "api"`)
}

func TestAPIPort(t *testing.T) {
	for _, c := range []struct {
		names, given string // the ports are 1, 2 and so on, each in a container of its own
		want         int
	}{
		{"web http", "", 2}, {"http-envoy-prom container-port", "", 2}, {"linkerd-proxy bootstrap metrics api", "", 4},
		{"kv-events metrics", "", 2}, {"http-envoy-prom", "", 8000}, {"http api", "api", 2}, {"http", "8020", 8020}, {"http", "api", 0},
	} {
		var containers []string
		for i, name := range strings.Fields(c.names) {
			containers = append(containers, fmt.Sprintf(`{"ports": [{"name": %q, "containerPort": %d}]}`, name, i+1))
		}
		var p pod
		require.NoError(t, json.Unmarshal([]byte(`{"spec": {"containers": [`+strings.Join(containers, ",")+`]}}`), &p))
		require.Equal(t, c.want, p.apiPort(c.given), c)
	}
}

func TestFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "my instances")
	source, err := Parse("file://"+path, 0)
	require.NoError(t, err)
	read := func(text string) ([]Target, error) {
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return source.Targets(t.Context())
	}
	_, err = source.Targets(t.Context())
	require.ErrorIs(t, err, os.ErrNotExist)
	targets, err := read("\ufeff# two\r\n http://a:1/ # first\r\n\r\nb:2?events=3")
	require.NoError(t, err)
	require.Equal(t, []Target{{URL: "http://a:1", Host: "a"}, {URL: "http://b:2", Host: "b", Events: 3}}, targets)
	withBareCR, err := read("# two\rhttp://a:1/ # first\rb:2?events=3\r")
	require.NoError(t, err)
	require.Equal(t, targets, withBareCR)
	targets, err = read("")
	require.NoError(t, err)
	require.Empty(t, targets)
	for _, line := range []string{"tcp://a:1", "dns+http://a:1", "file://" + path} {
		_, err = read("a:1\n" + line)
		require.ErrorContains(t, err, "line 2: want a URL")
	}
	_, err = Parse("file://relative/path", 0)
	require.ErrorContains(t, err, "absolute path")
}

func TestEveryRankOfAPod(t *testing.T) {
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		const ports = `"spec":{"containers":[{"ports":[{"name":"rank1","containerPort":8001},{"name":"rank0","containerPort":8000},{"name":"nixl","containerPort":5}]}]}`
		fmt.Fprint(w, `{"kind":"PodList","items":[
			{"metadata":{"labels":{"`+groupLabel+`":"g"}},`+ports+`,"status":{"podIP":"a","phase":"Running","conditions":[{"type":"Ready","status":"False"}]}},
			{`+ports+`,"status":{"podIP":"b","phase":"Running","conditions":[{"type":"Ready","status":"True"}]}},
			{`+ports+`,"status":{"podIP":"c","phase":"Failed"}}]}`)
	}))
	defer api.Close()
	cluster, err := NewCluster(api.URL, "", "")
	require.NoError(t, err)
	targets, err := cluster.Pods("a=b", "").Targets(t.Context())
	require.NoError(t, err)
	require.Equal(t, []Target{{URL: "http://a:8000", Host: "a", Group: "g"}, {URL: "http://a:8001", Host: "a", Group: "g"},
		{URL: "http://b:8000", Host: "b"}, {URL: "http://b:8001", Host: "b"}}, targets)
	targets, err = cluster.Pods("a=b", "rank1").Targets(t.Context())
	require.NoError(t, err)
	require.Equal(t, []Target{{URL: "http://a:8001", Host: "a", Group: "g", Unready: true}, {URL: "http://b:8001", Host: "b"}}, targets)
}

func TestEachRankHasItsBootstrapPort(t *testing.T) {
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"kind":"PodList","items":[{"status":{"podIP":"a","phase":"Running"},"spec":{"containers":[{"ports":[
			{"name":"rank0","containerPort":8010},{"name":"bootstrap","containerPort":8998},
			{"name":"rank1","containerPort":8011},{"name":"bootstrap1","containerPort":8999}]}]}}]}`)
	}))
	defer api.Close()
	cluster, err := NewCluster(api.URL, "", "")
	require.NoError(t, err)
	targets, err := cluster.Pods("a=b", "").Targets(t.Context())
	require.NoError(t, err)
	require.Equal(t, []Target{{URL: "http://a:8010", Host: "a", Bootstrap: 8998}, {URL: "http://a:8011", Host: "a", Bootstrap: 8999}}, targets)
}
