package proxy

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

const tenTokens = `{"prompt":"hi","max_tokens":10}`

// startWrapping returns a fleet whose plugins announce that they wrap answers.
func startWrapping(t *testing.T, instances int, change func(*Config)) *fleetRig {
	r := startFleet(t, instances, change)
	for _, s := range r.engines {
		s.change(func() { s.header = http.Header{resume.WholeHeader: {resume.Protocol}} })
	}
	r.untilAll(func(e *engine) bool { return e.wrapsAll })
	return r
}

// halfway sends a request to the first instance, and returns when the proxy has recorded some of its tokens.
func (r *fleetRig) halfway(body string) <-chan reply {
	got := make(chan reply, 1)
	go func() { got <- r.post(body) }()
	r.until(func() bool { return r.get("/instances").Get("#(decoding==1)").Exists() })
	return got
}

func requireWhole(t *testing.T, got reply, text string) {
	require.Equal(t, []any{http.StatusOK, jsonType}, []any{got.StatusCode, got.Header.Get("Content-Type")}, got.text)
	require.Equal(t, `{"choices":[{"text":"`+text+`"}]}`, got.text)
}

func TestWrappedAnswerGetsNoKeepAlive(t *testing.T) {
	r := startWrapping(t, 1, func(c *Config) { c.KeepAlive = time.Millisecond })
	r.steppers[0].allowed.Store(0)
	time.AfterFunc(200*time.Millisecond, func() { r.steppers[0].allowed.Store(5) })
	got := r.halfway(tenTokens)
	r.enable(r.steppers[0])
	requireWhole(t, <-got, said("a", 0, 10))
}

func TestWrappedAnswerIsContinued(t *testing.T) {
	r := startWrapping(t, 2, nil)
	got := r.halfway(tenTokens)
	r.enable(r.steppers[1])
	r.kill(r.steppers[0])
	requireWhole(t, <-got, said("a", 0, 10))
	require.NotEmpty(t, r.engines[1].requests()[0].body.Get(resume.Field+".chunks").Array())
}

func TestWrappedAnswerStartsAgainOnOtherWeights(t *testing.T) {
	r := startWrapping(t, 2, nil)
	r.steppers[1].weights.Store("b")
	got := r.halfway(tenTokens)
	r.enable(r.steppers[1])
	r.kill(r.steppers[0])
	requireWhole(t, <-got, said("b", 0, 10))
	require.Contains(t, r.get("/metrics").Raw, `outcome="restarted"} 1`)
}

func TestWrappedErrorIsTheEnginesOwn(t *testing.T) {
	r := startWrapping(t, 1, nil)
	got := r.post(`{"prompt":"hi","max_tokens":3,"fails_with":400}`)
	require.Equal(t, []any{http.StatusBadRequest, "own"}, []any{got.StatusCode, gjson.Get(got.text, "error.code").Str})
	require.Len(t, r.engines[0].requests(), 1)
}
