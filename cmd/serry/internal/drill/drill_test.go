package drill

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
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
	record, mode := gjson.GetBytes(body, resume.Field), r.Header.Get(resume.Header)
	served := r.URL.Path == chats || r.URL.Path == completions
	if r.Method == http.MethodPost && (!served || flaw == "embeds") {
		http.NotFound(w, r)
		return
	}
	whole := strings.HasSuffix(mode, resume.WholeSuffix)
	if whole && flaw == "old" {
		http.Error(w, "the header "+resume.UnknownMode, http.StatusBadRequest)
		return
	}
	if record.Exists() && flaw == "chats" && r.URL.Path != chats {
		flaw = "drops"
	}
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
	if flaw != "bare" && flaw != "old" && (whole || r.Method == http.MethodGet) {
		w.Header().Set(resume.WholeHeader, resume.Protocol)
	}
	if r.Method == http.MethodGet {
		fmt.Fprint(w, cmp.Or(modelLists[flaw], `{"data":[{"id":"m"}]}`))
		return
	}
	if !gjson.GetBytes(body, "stream").Bool() {
		_, _ = w.Write(wholeAnswer(weather))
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
		if whole {
			continue
		}
		call := object{"index": 0, "function": object{"name": name, "arguments": text[i : i+1]}}
		delta, _ := json.Marshal(object{"content": text[i : i+1], "tool_calls": []object{call}})
		fmt.Fprintf(w, "data: {\"choices\":[{\"delta\":%s}]}\n\n", delta)
		name = ""
	}
	if whole {
		fmt.Fprintf(w, `data: {"serry_whole":{"status":200},"body":%s}`+"\n\ndata: [DONE]\n\n", wholeAnswer(text))
		return
	}
	fmt.Fprint(w, "data: {\"choices\":[{\"finish_reason\":\"stop\"}]}\n\ndata: [DONE]\n\n")
}

var modelLists = map[string]string{"adapts": `{"data":[{"id":"m"},{"id":"sql","parent":"m"}]}`, "embeds": `{"data":[{"id":"e"}]}`}

func wholeAnswer(text string) []byte {
	message := object{"content": text, "tool_calls": []object{{"function": object{"name": toolName, "arguments": text}}}}
	answer, _ := json.Marshal(object{"choices": []object{{"message": message, "finish_reason": "stop"}}})
	return answer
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
			turn := map[bool]*atomic.Int32{false: &starts, true: &continuations}[strings.HasPrefix(r.Header.Get(resume.Header), resume.Replay)]
			i := int(turn.Add(1)) % len(engines)
			if !strings.HasSuffix(string(engines[i]), "bare") {
				word := map[bool]string{false: resume.WholeWord}[strings.HasSuffix(string(engines[i]), "old")]
				w.Header().Set(resume.InstanceHeader, fmt.Sprint("engine", i, " run", word))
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
		{false, []engine{"a", "a", "e embeds"}, protected},
		{false, []engine{"e embeds"}, "nothing was tested"},
		{false, []engine{"a adapts", "a adapts"}, protected},
		{false, []engine{"a adapts", "a"}, "no other instance has its adapter sql"},
		{false, []engine{"a old", "a old"}, "would start again"},
		{true, []engine{"a old", "a"}, "would start again"},
		{true, []engine{"a chats", "a chats"}, "if no client uses /v1/completions, leave it out"},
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
			hidden := slices.ContainsFunc(c.engines, func(e engine) bool { return e == "a forgets" || e == "a old" || e == "e embeds" })
			if !c.routed && !hidden {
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

func TestRoutes(t *testing.T) {
	client, out := startProxy(t, true, []engine{"a chats", "a chats"}), &strings.Builder{}
	for _, text := range []string{"chat", " /v1/chat/completions/ ", "Chats chat/completions"} {
		var err error
		client.Routes, err = ParseRoutes([]string{text})
		require.NoError(t, err)
		require.Equal(t, []string{chats}, client.Routes)
	}
	report, err := client.Run(t.Context(), func(string) {})
	require.NoError(t, err)
	report.Print(out)
	require.True(t, report.OK, out)
	require.Contains(t, out.String(), "--routes has limited the drill to "+chats)
	for _, wrong := range [][]string{{}, {" "}, {"embeddings"}} {
		_, err := ParseRoutes(wrong)
		require.ErrorContains(t, err, "the routes are")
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
		if a := parse(body); a.check(Test{Kind: "schema", Route: chats}) == nil {
			require.True(t, a.done && gjson.Get(a.content, "city").Exists())
		}
	})
}
