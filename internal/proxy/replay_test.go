package proxy

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

const twoChoices = `{"stream":true,"n":2,"seed":1}`

func withPlugin(m *mockVLLM) { m.plugin.Store(true) }

func note(text string) death {
	return func(w http.ResponseWriter, _ *http.Request, _ *mockVLLM) { fmt.Fprintf(w, ": serry %s\n\n", text) }
}

// requireOneStream checks that a stream of pluginBlocks looks as if one instance had sent it.
func requireOneStream(t *testing.T, stream string, choices int) {
	t.Helper()
	require.NotContains(t, stream, "serry")
	texts, ids, ended := map[int64]string{}, map[string]string{}, 0
	for line := range strings.Lines(stream) {
		if !strings.HasPrefix(line, "data: {") {
			continue
		}
		root := gjson.Parse(line[6:])
		e := either(root.Get("choices").Exists(), root.Get("choices.0"), root)
		choice := e.Get("index").Int()
		item := fmt.Sprint("item ", choice)
		for _, label := range [][2]string{{"id", root.Get("id").Raw}, {"created", root.Get("created").Raw}, {"response", e.Get("response.id").Raw},
			{item, e.Get("item.id").Raw}, {item, e.Get("item_id").Raw}, {item, e.Get("response.output.0.id").Raw}} {
			if name, value := label[0], label[1]; ids[name] == "" {
				ids[name] = value
			} else if value != "" {
				require.Equal(t, ids[name], value, stream)
			}
		}
		texts[choice] += e.Get("text").Str
		if whole := e.Get("response.output.0.text"); whole.Exists() {
			require.Equal(t, whole.Str, texts[choice], stream)
			ended++
		}
	}
	require.Equal(t, choices, ended, stream)
}

func TestStreamIsReplayedWhereverItDies(t *testing.T) {
	for path, body := range map[string]string{chatPath: twoChoices, responsesAPI.path: streamed, messagesPath: streamed} {
		t.Run(path, func(t *testing.T) {
			t.Parallel()
			r := startVLLM(t, 2, nil, withPlugin)
			for after := range pluginBlocks(gjson.Parse(body), path, resume.Record) {
				r.plan([]death{cut, ending(engineDead), note("aborted")}[after%3], after, []int{after / 2, after + 1}[after%2])
				got := r.do("POST", path, body)
				requireOneStream(t, got.text, either(path == chatPath, 2, 1))
				require.Empty(t, got.Header.Get(resume.Header))
			}
			r.counted(streamRefused, 0)
		})
	}
}

func TestOuterProxyContinuesStreamsThroughAnInnerOne(t *testing.T) {
	for path, body := range map[string]string{chatPath: twoChoices, responsesAPI.path: streamed, messagesPath: streamed} {
		t.Run(path, func(t *testing.T) {
			t.Parallel()
			inner := startVLLM(t, 2, func(c *Config) { c.Inner = true }, withPlugin)
			outer := start(t, func(c *Config) {
				c.Sources[0].Source, c.Retries = discover.Target{URL: inner.plain, Host: "127.0.0.1"}, 1
			}, policy.Plain)
			outer.until(func() bool { return outer.get("/instances").Get("0.plugin").Bool() })
			inner.url, inner.client = outer.url, outer.client
			requireOneStream(t, inner.begin(path, body, 5, cut)(), either(path == chatPath, 2, 1))
			require.Contains(t, outer.get("/metrics").Raw, `interrupted_streams_total{outcome="continued"} 1`)
			for after := range pluginBlocks(gjson.Parse(body), path, resume.Record) {
				inner.plan([]death{cut, ending(engineDead), note("aborted")}[after%3], after)
				requireOneStream(t, outer.do("POST", path, body).text, either(path == chatPath, 2, 1))
			}
			inner.counted(streamContinued, 0)

			// Until it has sent something, the inner proxy retries, because the outer one cannot choose another rank.
			inner.plan(cut, 0, 0, 0)
			require.Contains(t, outer.do("POST", path, body, "Authorization", "Bearer other").text, crashingCode)
			inner.plan(cut, 0, 0)
			requireOneStream(t, outer.do("POST", path, body).text, either(path == chatPath, 2, 1))

			inner.engines[0].vllm.plugin.Store(false)
			outer.until(func() bool { return !outer.get("/instances").Get("0.plugin").Bool() })
		})
	}
}

func TestResumedResponseIsStoredUnderItsIDs(t *testing.T) {
	r := startVLLM(t, 1, nil, withPlugin)
	events := strings.Split(r.begin(responsesAPI.path, streamed, 4, cut)(), "data: ")
	again := r.engines[0].requests()[1].body
	require.Equal(t, gjson.Get(events[1], "response.id").Str, again.Get("request_id").Str)
	require.JSONEq(t, gjson.Get(events[2], "[item]").Raw, again.Get(resume.Field+".items").Raw)
}

func TestClientCannotSupplyOutput(t *testing.T) {
	r := startVLLM(t, 1, nil, withPlugin)
	for _, stream := range []string{"true", "false"} {
		r.do("POST", chatPath, `{"stream":`+stream+`,"serry_resume":{"chunks":[]},"vllm_xargs":{"serry_output":[1],"a":1}}`, resume.Header, resume.Replay)
	}
	for _, got := range r.engines[0].requests() {
		require.NotContains(t, got.body.Raw, "serry")
		require.Equal(t, resume.Record, got.header.Get(resume.Header))
	}
}

func TestStreamsThatCannotBeReplayed(t *testing.T) {
	r := startVLLM(t, 2, nil, withPlugin)
	r.plan(note("obstacle it uses beam search"), 5)
	require.Contains(t, r.do("POST", chatPath, twoChoices).text, "because it uses beam search")
	require.Contains(t, r.begin(responsesAPI.path, `{"stream":true,"background":true}`, 5, cut)(), "because it runs in the background")

	r.plan(func(w http.ResponseWriter, request *http.Request, m *mockVLLM) {
		r.plan(note("refused it is too long"), 0, 0)
	}, 5)
	require.Contains(t, r.do("POST", chatPath, twoChoices).text, "because it is too long")
	r.plan(func(http.ResponseWriter, *http.Request, *mockVLLM) {
		r.plan(ending(`{"choices":[{"index":0,"text":"other"}]}`), 0, 0)
	}, 5)
	text := r.do("POST", chatPath, twoChoices).text
	require.Contains(t, text, "other events of the same tokens")
	require.NotContains(t, text, `"text":"other"`)
	r.counted(streamRefused, 4)

	r = startVLLM(t, 2, func(c *Config) { c.MaxBody = 2048 }, withPlugin)
	requireOneStream(t, r.do("POST", chatPath, twoChoices).text, 2)
	require.Contains(t, r.begin(chatPath, twoChoices, 5, cut)(), "no memory left")

	r = startVLLM(t, 2, nil, nil)
	require.Contains(t, r.begin(messagesPath, streamed, 2, cut)(), "needs the plugin serry-streams")
	r.counted(streamRefused, 1)
}

func TestOnlyInstancesWithThePluginReplay(t *testing.T) {
	r := startVLLM(t, 3, nil, withPlugin)
	r.engines[2].vllm.plugin.Store(false)
	r.recognized()
	require.Equal(t, 2, int(r.get("/instances").Get("#(plugin==true)#|#").Int()))
	for range 6 {
		r.proxy.fleet.drain(r.engines[2].URL, draining)
		r.plan(func(http.ResponseWriter, *http.Request, *mockVLLM) { r.proxy.fleet.drain(r.engines[2].URL, serving) }, 5)
		requireOneStream(t, r.do("POST", chatPath, twoChoices).text, 2)
	}
	require.Empty(t, r.engines[2].requests())

	// Plain text still moves from the only instance with the plugin to one without.
	r.engines[1].vllm.plugin.Store(false)
	r.recognized()
	path, body := streamRequest(true, "")
	for range 3 {
		direct := r.direct(path, body)
		require.Equal(t, assemble(t, direct), assemble(t, r.begin(path, body, 3, cut)()))
	}
}

func TestInstanceThatHasLostThePluginDoesNotStartAgain(t *testing.T) {
	r := startVLLM(t, 1, nil, withPlugin)
	r.plan(func(http.ResponseWriter, *http.Request, *mockVLLM) {
		r.engines[0].fail(answer(200, eventStream, "data: {\"choices\":[{\"index\":1,\"text\":\"anew\"}]}\n\ndata: [DONE]\n\n"))
	}, 3)
	text := r.do("POST", chatPath, twoChoices).text
	require.Contains(t, text, "does not come from the plugin")
	require.NotContains(t, text, "anew")
}

func TestPairRepeatsItsPrefillForAReplay(t *testing.T) {
	const body = `{"stream":true,"messages":[{"content":"hi"}]}`
	for _, protocol := range []Protocol{Mooncake, NIXL} {
		r := startRoles(t, func(c *Config) { c.Protocol = protocol }, withPlugin, P, D)
		prefiller, decoder := r.engines[0], r.engines[1]
		requireOneStream(t, r.begin(chatPath, body, 4, cut)(), 1)
		require.Len(t, prefiller.requests(), 2)
		for _, got := range prefiller.requests() {
			require.False(t, got.body.Get(resume.Field).Exists())
			require.Equal(t, resume.Record, got.header.Get(resume.Header), "it is only asked for its version")
		}
		require.True(t, decoder.requests()[1].body.Get("kv_transfer_params.do_remote_prefill").Bool())

		r.plan(func(http.ResponseWriter, *http.Request, *mockVLLM) { r.proxy.fleet.drain(prefiller.URL, draining) }, 4)
		requireOneStream(t, r.do("POST", chatPath, body).text, 1)
		require.False(t, decoder.requests()[3].body.Get("kv_transfer_params").Exists(), "without a prefiller, the decoder computes the prompt")
	}
}
