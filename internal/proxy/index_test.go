package proxy

import (
	"bytes"
	"log/slog"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

func TestUnconfirmedPromptsFallBackToHistory(t *testing.T) {
	var log bytes.Buffer
	configure, announce := publisher(t)
	r := start(t, func(c *Config) { configure(c); c.Log = slog.New(slog.NewTextHandler(&log, nil)) }, policy.Plain)
	announce(r, make([]int32, prefix.Block))
	for i := range 8 {
		r.served(r.post(document(strconv.Itoa(i))))
	}
	f := r.proxy.fleet
	f.mu.Lock()
	f.start = f.start.Add(-time.Minute) // the time for events is over
	f.mu.Unlock()
	for range 3 {
		now := time.Now()
		r.until(func() bool {
			f.mu.Lock()
			defer f.mu.Unlock()
			return f.engines[0].passed.After(now)
		})
	}
	require.Greater(t, r.served(r.post(document("0"))).Get("prefill.cached_tokens").Int(), int64(3000))
	require.Regexp(t, `unconfirmed_prompts_ratio\{.*\} 0\.6`, r.get("/metrics").Raw)
	r.proxy.Close()
	require.Equal(t, 1, strings.Count(log.String(), "do not confirm"))
}

func TestImagesHaveTheirOwnKeys(t *testing.T) {
	configure, announce := publisher(t)
	r := start(t, configure, policy.Plain)
	chat := func(image string) string {
		return `{"max_tokens":3,"messages":[{"content":[{"text":"` + strings.Repeat("ab", 50) + strings.Repeat("#", 900) + `"},{"image_url":"` + image + `"}]}]}`
	}
	announce(r, []int32(gjson.Get(chat("a"), "messages.#.content").Raw)[:992]) // the mock's tokens, with # as the placeholder
	cached := func(image string) int64 {
		return r.served(r.do("POST", chatPath, chat(image))).Get("prefill.cached_tokens").Int()
	}
	require.EqualValues(t, 96, cached("a"), "only the text before it")
	require.EqualValues(t, 96, cached("b"))
	require.Greater(t, cached("a"), int64(1000))

	a, b := []int32{1, 2, 3}, []int32{1, 2, 3}
	markMedia(a, []gjson.Result{{Raw: "a"}})
	markMedia(b, []gjson.Result{{Raw: "b"}})
	require.NotEqual(t, a[0], b[0], "the placeholders cannot be found")
}

func TestTemplateArgumentsForVLLM(t *testing.T) {
	for body, want := range map[string]string{
		`{"chat_template_kwargs":{"a":1},"documents":null}`:                           "",
		`{"reasoning_effort":"none"}`:                                                 `{"reasoning_effort":"none","enable_thinking":false}`,
		`{"documents":[{}],"chat_template_kwargs":{"documents":1,"a":2}}`:             `{"a":2,"documents":[{}]}`,
		`{"reasoning_effort":"low","chat_template_kwargs":{"enable_thinking":false}}`: `{"enable_thinking":false,"reasoning_effort":"low"}`,
	} {
		r, f := parseRequest([]byte(body), chatAPI)
		require.Nil(t, f)
		require.Equal(t, want, strings.TrimPrefix(vllmTemplateArguments(r), `"chat_template_kwargs":`))
	}
}
