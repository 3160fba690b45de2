package proxy

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// unusualStream has three tokens, in forms that the standard allows and the engines do not use.
const unusualStream = byteOrderMark + `data: {"choices":[{"index":0,"text":"x"}]}` + "\r\r" +
	"unknown: field\n" + `data:{"choices":` + "\r\nid: 1\n" + resume.HeartbeatNote + "0.0\n" + `data: [{"index":0,` + "\ndata\r" +
	`data: "text":"x"}]}` + "\r\n\r\n" +
	`data: {"choices":[{"index":0,"text":"x","finish_reason":"length"}]}` + "\n\rdata: [DONE]\n\n"

func plainLines(text string) string {
	return strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(text)
}

// standardData returns the data of a stream's complete events by the standard's rules, without white space.
func standardData(text string) []string {
	all, data, has := []string{}, "", false
	for line := range strings.Lines(plainLines(strings.TrimPrefix(text, byteOrderMark))) {
		name, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ":")
		if name == "data" {
			data, has = data+strings.Join(strings.Fields(value), ""), true
		}
		if line == "\n" && has {
			all, data, has = append(all, data), "", false
		}
	}
	return all
}

func TestEventsAreReadByTheStandard(t *testing.T) {
	r := start(t, nil, policy.Plain)
	r.engines[0].fail(answer(http.StatusOK, eventStream, unusualStream))
	got := r.post(streamed)
	r.served(got)
	require.Equal(t, standardData(unusualStream), standardData(got.text))
	require.NotContains(t, got.text, "serry")

	r.engines[0].fail(answer(http.StatusOK, eventStream, "data: {\"a\":\"b\ndata: c\"}\n\ndata: [DONE]\n\n"))
	r.refused(r.post(streamed), http.StatusBadGateway, "invalid_response")
}

func TestATrackedStreamKeepsOtherFields(t *testing.T) {
	r := startVLLM(t, 1, nil, nil)
	const first, last = `data: {"choices":[{"index":0,"text":"x","token_ids":[1],"prompt_token_ids":[1]}]}`,
		`data: {"choices":[{"index":0,"text":"y","token_ids":[2],"finish_reason":"length"}]}`
	r.engines[0].fail(answer(http.StatusOK, eventStream, "id: 1\n"+first+"\n\nretry: 5\n\n"+last+"\nid: 2\n\nid: 3\ndata: [DONE]\n\n"))
	text := r.post(streamed).text
	require.NotContains(t, text, `"token_ids":[`, "the stream must be one that the proxy rewrites")
	require.Regexp(t, `^id: 1\ndata: .*"x".*\n\nretry: 5\n\nid: 2\ndata: .*"y".*\n\nid: 3\ndata: \[DONE\]\n\n$`, text)
}
