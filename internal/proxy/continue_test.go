package proxy

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/testing/long"
)

func cut(w http.ResponseWriter, r *http.Request, _ *mockVLLM) { crash(w, r) }

func ending(event string) death {
	return func(w http.ResponseWriter, _ *http.Request, _ *mockVLLM) {
		fmt.Fprintf(w, "data: %s\n\ndata: [DONE]\n\n", event)
	}
}

var deaths = []death{cut, ending(engineDead), ending(`{"choices":[{"text":"","finish_reason":"abort","token_ids":[]}]}`)}

// vllmRig is a proxy before vLLM instances, whose next streams die as planned.
type vllmRig struct {
	*rig
	mu    sync.Mutex
	after []int
	how   death
}

func startVLLM(t *testing.T, instances int, change func(*Config), setup func(*mockVLLM)) *vllmRig {
	return startRoles(t, change, setup, slices.Repeat([]policy.Role{policy.Plain}, instances)...)
}

// startRoles starts instances, of which all but the prefillers are a mockVLLM.
func startRoles(t *testing.T, change func(*Config), setup func(*mockVLLM), roles ...policy.Role) *vllmRig {
	r := &vllmRig{rig: start(t, change, roles...)}
	for i, s := range r.engines {
		m := &mockVLLM{dies: r.next}
		if setup != nil {
			setup(m)
		}
		if roles[i] != P {
			s.change(func() { s.vllm = m })
		}
	}
	r.recognized()
	return r
}

// recognized waits until the proxy knows what each instance is.
func (r *vllmRig) recognized() {
	for _, s := range r.engines {
		r.until(func() bool {
			r.proxy.fleet.mu.Lock()
			defer r.proxy.fleet.mu.Unlock()
			e := r.proxy.fleet.engines[slices.IndexFunc(r.proxy.fleet.engines, func(e *engine) bool { return e.URL == s.URL })]
			return s.vllm == nil || e.vllm && e.replays == s.vllm.plugin.Load()
		})
	}
}

func (r *vllmRig) plan(how death, after ...int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.after, r.how = after, how
}

func (r *vllmRig) next() (after int, how death) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.after) > 0 {
		after, how, r.after = r.after[0], r.how, r.after[1:]
	}
	return after, how
}

func streamRequest(chat bool, more string) (path, body string) {
	return either(chat, chatPath, "/v1/completions"), `{"stream":true,` + either(chat, `"messages":[{"role":"user","content":"hi"}]`, `"prompt":"hi"`) + more + "}"
}

// direct returns an instance's own answer.
func (r *vllmRig) direct(path, body string) string {
	w := httptest.NewRecorder()
	r.plan(nil)
	r.engines[len(r.engines)-1].vllm.ServeHTTP(w, httptest.NewRequest("POST", path, strings.NewReader(body)))
	return w.Body.String()
}

// begin returns a stream of which the client has read the first event. A death that waits for proceed comes after that.
func (r *vllmRig) begin(path, body string, after int, how death) (rest func() string) {
	proceed := make(chan struct{})
	r.plan(func(w http.ResponseWriter, request *http.Request, m *mockVLLM) {
		select {
		case <-proceed:
		case <-request.Context().Done():
		}
		how(w, request, m)
	}, after)
	response, err := r.open(r.t.Context(), "POST", path, body)
	require.NoError(r.t, err)
	reader := bufio.NewReader(response.Body)
	_, err = reader.Peek(1)
	require.NoError(r.t, err)
	close(proceed)
	return func() string {
		defer response.Body.Close()
		text, err := io.ReadAll(reader)
		require.NoError(r.t, err)
		return string(text)
	}
}

func (r *vllmRig) counted(outcome string, n int) {
	r.t.Helper()
	require.Contains(r.t, r.get("/metrics").Raw, fmt.Sprintf("interrupted_streams_total{outcome=%q} %d\n", outcome, n))
}

// assemble returns what a client makes of a stream, however its text is divided among the events.
func assemble(t *testing.T, stream string) map[string]string {
	all := map[string]string{}
	stream = withoutKeepAlives(strings.ReplaceAll(stream, keepAliveComment, ""))
	events := strings.Split(strings.TrimSuffix(strings.TrimPrefix(stream, "data: "), "\n\n"), "\n\ndata: ")
	require.Equal(t, "[DONE]", events[len(events)-1], stream)
	for _, event := range events[:len(events)-1] {
		require.True(t, gjson.Valid(event), event)
		require.Equal(t, gjson.Get(events[0], "[id,created]").Raw, gjson.Get(event, "[id,created]").Raw)
		e := gjson.Parse(event)
		for _, path := range []string{"text", "delta.role", "delta.content", "delta.reasoning", "finish_reason", "stop_reason"} {
			all[path] += e.Get("choices.0." + path).Str
		}
		for _, path := range []string{"token_ids", "prompt_token_ids", "logprobs.content", "logprobs.tokens", "logprobs.text_offset"} {
			for _, item := range e.Get("choices.0." + path).Array() {
				all[path] += item.Raw + " "
			}
		}
		all["other"] += e.Get("prompt_token_ids").String() + e.Get("error").Raw
		if e.Get("usage").Exists() {
			all["usage"] += e.Get("usage.[prompt_tokens,completion_tokens,total_tokens]").Raw
		}
	}
	return all
}

func TestStreamIsContinuedWhereverItDies(t *testing.T) {
	long.Slow(t)
	const usage = `,"stream_options":{"include_usage":true}`
	for _, more := range []string{"", usage + `,"max_tokens":12,"logprobs":1`, usage + `,"max_tokens":12,"stream_interval":5`,
		`,"max_tokens":12,"return_token_ids":true,"stream_options":{"include_usage":true,"continuous_usage_stats":true}`,
		usage + `,"stop":["\n\nEND","never"]`, usage + `,"stop":"é🙂 f","logprobs":1`, usage + `,"stop":["two.\n\n"],"include_stop_str_in_output":true`,
		usage + `,"stop":"\n\n","min_tokens":5,"max_tokens":20`, usage + `,"max_completion_tokens":9,"max_tokens":3,"seed":1,"temperature":0`} {
		for _, chat := range []bool{false, true} {
			t.Run(fmt.Sprint(chat, more), func(t *testing.T) {
				t.Parallel()
				r := startVLLM(t, 2, nil, nil)
				path, body := streamRequest(chat, more)
				direct := r.direct(path, body)
				for after := range strings.Count(direct, "data: ") {
					r.plan(deaths[after%len(deaths)], after)
					require.Equal(t, assemble(t, direct), assemble(t, r.do("POST", path, body).text), "after %d events", after)
				}
				r.counted(streamRefused, 0)
			})
		}
	}
}

func TestHealthyStreamIsTheInstancesOwn(t *testing.T) {
	r := startVLLM(t, 1, nil, nil)
	for _, chat := range []bool{false, true} {
		for _, more := range []string{"", `,"logprobs":1`, `,"n":2`, `,"return_token_ids":true`} {
			path, body := streamRequest(chat, more)
			own := strings.Split(r.direct(path, body), "\n\n")
			proxied := strings.Split(r.do("POST", path, body).text, "\n\n")
			require.Len(t, proxied, len(own))
			for i := range own {
				require.Equal(t, strings.Split(own[i], `"created"`)[0], strings.Split(proxied[i], `"created"`)[0])
			}
			require.Equal(t, assemble(t, strings.Join(own, "\n\n")), assemble(t, strings.Join(proxied, "\n\n")))
		}
	}
}

func TestStreamOutlastsItsRetries(t *testing.T) {
	long.Slow(t)
	for _, c := range []struct {
		more    string
		reasons bool
	}{{"", false}, {`,"logprobs":1,"stop":"END é"`, false}, {"", true}} {
		r := startVLLM(t, 2, func(c *Config) { c.CrashWindow = 0 }, func(m *mockVLLM) { m.reasons = c.reasons })
		path, body := streamRequest(true, c.more+`,"stream_options":{"include_usage":true}`)
		direct := r.direct(path, body)
		r.plan(cut, 4, 0, 5, 4, 0, 4, 4, 4, 4, 4, 4, 4)
		require.Equal(t, assemble(t, direct), assemble(t, r.do("POST", path, body).text))
		r.counted(streamContinued, 10)

		r.plan(cut, 3, 0, 0, 0, 0, 0, 0)
		require.Equal(t, assemble(t, direct), assemble(t, r.do("POST", path, body).text))
		r.counted(streamFailed, 0)
	}
}

func TestStreamWaitsForAnInstance(t *testing.T) {
	for _, silent := range []bool{false, true} {
		r := startVLLM(t, 1, nil, nil)
		path, body := streamRequest(false, "")
		direct := r.direct(path, body)
		rest := r.begin(path, body, 3, func(w http.ResponseWriter, request *http.Request, m *mockVLLM) {
			m.sick.Store(true)
			either(silent, hang, crash)(w, request)
		})
		r.until(func() bool { return len(r.proxy.fleet.healthy()) == 0 })
		r.engines[0].vllm.sick.Store(false)
		require.Equal(t, assemble(t, direct), assemble(t, rest()))
		r.counted(streamContinued, 1)
	}
}

func TestWaitForAnInstanceHasADeadline(t *testing.T) {
	long.Slow(t)
	r := startVLLM(t, 1, func(c *Config) { c.StallTimeout = patience / 30 }, nil)
	path, body := streamRequest(false, "")
	rest := r.begin(path, body, 3, func(_ http.ResponseWriter, _ *http.Request, m *mockVLLM) { m.sick.Store(true) })
	require.Contains(t, rest(), `"code":"stream_not_continued"`)
}

func TestStreamsThatCannotBeContinued(t *testing.T) {
	r, refused := startVLLM(t, 2, nil, nil), 0
	const tools = `,"tools":[{}]`
	for more, why := range map[string]string{`,"n":2`: "several choices", `,"echo":true`: "echo", `,"frequency_penalty":1`: "penalty", `,"seed":1`: "seed",
		`,"response_format":{"type":"json_object"}`: "structured", `,"bad_words":["a b"]`: "bad_words", tools: "tool call",
		`,"messages":[{"content":"hi"},{"content":[{"type":"image_url"}]}]`: "more than text"} {
		for _, how := range deaths {
			path, body := streamRequest(true, more)
			events := strings.Split(strings.TrimSpace(r.begin(path, body, 15, how)()), "data: ")
			last := gjson.Get(events[len(events)-1], "error")
			require.Equal(t, notContinuableCode, last.Get("code").Str, more)
			require.Contains(t, last.Get("message").Str, why)
			refused++
		}
	}
	r.counted(streamRefused, refused)

	path, body := streamRequest(true, tools+`,"max_tokens":9`)
	require.Equal(t, assemble(t, r.direct(path, body)), assemble(t, r.begin(path, body, 3, cut)()), "before a tool call")

	r = startVLLM(t, 2, nil, func(m *mockVLLM) { m.noChatIDs = true })
	text := r.begin(path, body, 3, cut)()
	require.Contains(t, text, "did not take the token ids")
	require.Equal(t, 1, strings.Count(text, `" one"`))
}

func TestWholeAnswersSurviveADeadEngine(t *testing.T) {
	r := startVLLM(t, 2, nil, nil)
	for _, fault := range []http.HandlerFunc{crash, answer(500, "application/json", engineDead),
		answer(200, "application/json", `{"choices":[{"text":"x","finish_reason":"abort"}]}`)} {
		failOnce(r.engines, fault)
		r.served(r.post(whole))
	}
}

func TestAbortedMessageIsNotTakenForComplete(t *testing.T) {
	r := startVLLM(t, 1, nil, nil)
	for _, end := range []string{`"delta":{"stop_reason":null}`, `"delta":{"stop_reason":"end_turn"},"usage":{"output_tokens":0}`} {
		text := r.begin(messagesPath, streamed, 2, ending(`{"type":"message_delta",`+end+`}`))()
		require.Contains(t, text, notContinuableCode)
		require.NotContains(t, text, "message_delta")
	}
	r.engines[0].fail(answer(200, "application/json", `{"content":[]}`))
	r.refused(r.do("POST", messagesPath, whole), 502, "instance_error")
	r.engines[0].fail(answer(200, "application/json", `{"content":[],"stop_reason":"end_turn"}`))
	require.Equal(t, 200, r.do("POST", messagesPath, whole).StatusCode)
}

func TestOtherEnginesGetNoAdditions(t *testing.T) {
	r := start(t, nil, policy.Plain)
	r.served(r.post(streamed))
	require.Equal(t, streamed, r.engines[0].requests()[0].body.Raw)
}

func TestDecoderWithoutThePluginComputesTheContinuationItself(t *testing.T) {
	r := startRoles(t, nil, nil, P, D, D)
	for _, chat := range []bool{false, true} {
		path, body := streamRequest(chat, `,"max_tokens":12`)
		direct, prefills := r.direct(path, body), len(r.engines[0].requests())
		require.Equal(t, assemble(t, direct), assemble(t, r.begin(path, body, 3, cut)()))
		require.Len(t, r.engines[0].requests(), prefills+1)
	}
	r.counted(streamContinued, 2)
}

func TestRequestThatCrashesItsInstances(t *testing.T) {
	path, body := streamRequest(true, "")
	for _, c := range []struct {
		name   string
		change func(*Config)
		how    death
		tried  int
		code   string
	}{
		{"crashes", nil, cut, 3, crashingCode},
		{"reported crashes", nil, ending(engineDead), 3, crashingCode},
		{"another limit", func(c *Config) { c.MaxCrashes = 2 }, cut, 2, crashingCode},
		{"no limit", func(c *Config) { c.MaxCrashes = 0 }, cut, 5, ""},
		{"late deaths", func(c *Config) { c.CrashWindow = 0 }, cut, 5, ""},
		{"shutdowns", nil, deaths[2], 5, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			r := startVLLM(t, 2, func(cfg *Config) {
				cfg.CrashWindow = patience
				if c.change != nil {
					c.change(cfg)
				}
			}, nil)
			text := r.begin(path, body, 5, func(w http.ResponseWriter, request *http.Request, m *mockVLLM) {
				r.plan(c.how, 5, 5, 5)
				c.how(w, request, m)
			})()
			require.Equal(t, c.code, gjson.Get(text[strings.LastIndex(text, "data: {")+6:], "error.code").Str)
			require.Equal(t, c.tried, len(r.engines[0].requests())+len(r.engines[1].requests()))
			r.counted(streamRefused, either(c.code == "", 0, 1))
		})
	}
}

func TestDeathOfADrainedInstanceIsNoCrash(t *testing.T) {
	r := startVLLM(t, 2, func(c *Config) { c.MaxCrashes, c.CrashWindow = 1, patience }, nil)
	path, body := streamRequest(true, "")
	direct := r.direct(path, body)
	r.plan(func(w http.ResponseWriter, request *http.Request, m *mockVLLM) {
		r.proxy.fleet.drain("http://"+request.Host, draining)
		cut(w, request, m)
	}, 3)
	require.Equal(t, assemble(t, direct), assemble(t, r.do("POST", path, body).text))
}

func TestCrashesLimitTheRetriesOfWholeAnswers(t *testing.T) {
	r := startVLLM(t, 1, func(c *Config) { c.Retries, c.CrashWindow = 5, patience }, nil)
	r.engines[0].fail(answer(500, "application/json", engineDead))
	r.refused(r.post(whole), 500, crashingCode)
	require.Len(t, r.engines[0].requests(), 3)

	r.engines[0].fail(answer(503, "application/json", `{"error":{"message":"busy"}}`))
	require.Equal(t, 503, r.post(document("another")).StatusCode)
	require.Len(t, r.engines[0].requests(), 3+6)
}
