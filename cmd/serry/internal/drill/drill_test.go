package drill

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy"
	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

const weather = `{"city": "Buenos Aires", "sky": "mostly sunny", "wind": "strong gale"}`

// engine says weather byte by byte. Its name is its weights, and then its flaw.
type engine string

func (e engine) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	weights, flaw, _ := strings.Cut(string(e), " ")
	body, _ := io.ReadAll(r.Body)
	record := gjson.GetBytes(body, resume.Field)
	if record.Exists() && flaw == "drops" {
		http.Error(w, "unknown field "+resume.Field, http.StatusBadRequest)
		return
	}
	notes := io.Discard
	if flaw != "bare" {
		notes = w
		w.Header().Set(resume.Header, resume.Protocol)
		w.Header().Set(resume.ModelHeader, "config "+weights)
	}
	if r.Method == http.MethodGet {
		fmt.Fprint(w, `{"data":[{"id":"m"}]}`)
		return
	}
	w.Header().Set("Content-Type", "text/event-stream")
	if record.Exists() && record.Get("state.model").Str != weights {
		fmt.Fprint(w, resume.RefusedNote, "the new instance has other weights\n\n")
		return
	}
	fmt.Fprintf(notes, "%s{\"model\":%q}\n\n", resume.StateNote, weights)
	text, name := weather, toolName
	if record.Exists() && flaw == "forgets" {
		text = weather[:20] + weather
	}
	for i := range text {
		if i >= int(record.Get("chunks.#").Int()) {
			fmt.Fprint(notes, resume.ChunkNote, "1 0\n\n")
		}
		call := object{"index": 0, "function": object{"name": name, "arguments": text[i : i+1]}}
		delta, _ := json.Marshal(object{"content": text[i : i+1], "tool_calls": []object{call}})
		fmt.Fprintf(w, "data: {\"choices\":[{\"delta\":%s}]}\n\n", delta)
		name = ""
	}
	fmt.Fprint(w, "data: {\"choices\":[{\"finish_reason\":\"stop\"}]}\n\ndata: [DONE]\n\n")
}

func serve(t *testing.T, h http.Handler) string {
	s := httptest.NewServer(h)
	t.Cleanup(s.Close)
	return s.URL
}

func startProxy(t *testing.T, routed bool, engines []engine) *Client {
	cfg := proxy.Defaults()
	cfg.Router, cfg.AdminToken, cfg.ProbeInterval = routed, "token", 10*time.Millisecond
	add := func(h http.Handler) {
		cfg.Sources = append(cfg.Sources, proxy.Source{Role: policy.Plain, Source: discover.Target{URL: serve(t, h)}})
	}
	if routed {
		var starts, continuations atomic.Int32
		add(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			turn := map[bool]*atomic.Int32{false: &starts, true: &continuations}[r.Header.Get(resume.Header) == resume.Replay]
			i := int(turn.Add(1)) % len(engines)
			if !strings.HasSuffix(string(engines[i]), "bare") {
				w.Header().Set(resume.InstanceHeader, fmt.Sprint("engine", i))
			}
			engines[i].ServeHTTP(w, r)
		}))
	} else {
		for _, e := range engines {
			add(e)
		}
	}
	p := proxy.New(cfg)
	t.Cleanup(p.Close)
	c := &Client{URL: serve(t, p), AdminToken: "token", Timeout: time.Minute}
	require.Eventually(t, func() bool {
		_, rows, _ := c.call(t.Context(), "/instances", "token", nil)
		return len(gjson.GetBytes(rows, "#(ready==true)#").Array()) == len(cfg.Sources)
	}, time.Minute, 5*time.Millisecond)
	return c
}

func TestDrill(t *testing.T) {
	const protected = "2 of 2 instances are protected"
	for _, c := range []struct {
		routed  bool
		engines []engine
		want    string
	}{
		{false, []engine{"a", "a"}, protected},
		{false, []engine{"a"}, "there is no other instance"},
		{false, []engine{"a", "b"}, "has other weights"},
		{false, []engine{"a", "a bare"}, "it lacks the plugin"},
		{false, []engine{"a", "a forgets"}, "does not match the schema"},
		{true, []engine{"a", "a"}, protected},
		{true, []engine{"a"}, "chosen no other engine"},
		{true, []engine{"a", "b"}, "has other weights"},
		{true, []engine{"a", "a", "a bare"}, "an engine lacks the plugin"},
		{true, []engine{"a drops", "a drops"}, string(proxy.RecordDropped)},
	} {
		t.Run(fmt.Sprint(c.routed, c.engines), func(t *testing.T) {
			t.Parallel()
			client, out := startProxy(t, c.routed, c.engines), &strings.Builder{}
			report, err := client.Run(t.Context(), func(string) {})
			require.NoError(t, err)
			report.Print(out)
			require.Contains(t, out.String(), c.want)
			require.Equal(t, c.want == protected, report.OK, out)
			if visible := !c.routed && !strings.Contains(c.want, "schema"); visible {
				rows, err := client.Instances(t.Context())
				require.NoError(t, err)
				require.Equal(t, report.OK, Sound(rows))
			}
			client.AdminToken = "wrong"
			_, err = client.Run(t.Context(), nil)
			require.ErrorContains(t, err, "set SERRY_ADMIN_TOKEN")
		})
	}
}

func TestRouterThatKeepsAStreamOnItsEngine(t *testing.T) {
	for weights, ok := range map[string]bool{"aaa": true, "aabb": false, "a": false} {
		var all []Result
		for i, model := range weights {
			name := fmt.Sprint(i)
			report := proxy.DrillReport{From: name, To: name, Model: string(model), Plugin: true, Recorded: true, Cut: true}
			all = append(all, Result{Instance: name, Streams: []Stream{{DrillReport: report}}})
		}
		all[0].judge(proxy.InstanceStatus{Router: true}, all)
		require.Equal(t, ok, all[0].OK, weights)
	}
}

func TestParseURL(t *testing.T) {
	for _, text := range []string{"localhost:80", " HTTP://localhost:80/ ", "http://localhost:80/v1/"} {
		got, err := ParseURL(text)
		require.NoError(t, err)
		require.Equal(t, "http://localhost:80", got)
	}
	for _, text := range []string{"", "8000", "ftp://localhost", "http://me:secret@localhost"} {
		_, err := ParseURL(text)
		require.Error(t, err, text)
		require.NotContains(t, err.Error(), "secret")
	}
}

func FuzzAnswer(f *testing.F) {
	f.Add(fmt.Appendf(nil, `data: {"choices":[{"delta":{"content":%q},"finish_reason":"stop"}]}`+"\ndata: [DONE]\n: drill {}", weather))
	f.Fuzz(func(t *testing.T, body []byte) {
		if a := parse(body); a.check("schema") == nil {
			require.True(t, a.done && gjson.Get(a.content, "city").Exists())
		}
	})
}
