package proxy

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
	"github.com/serry-project/serry/internal/testing/long"
)

// stepper answers the requests of an instance with the plugin. It never waits for its reader. Token i of its model has the text
// "WEIGHTSi ", and it sends keep-alive comments while it has none. It wraps an answer that is not streamed if the proxy asks for that.
type stepper struct {
	*server
	weights atomic.Value
	busy    atomic.Bool  // it answers 503, as at --max-num-queued-reqs
	allowed atomic.Int64 // the number of tokens to which an answer may grow
	deaths  atomic.Int64 // ends the running requests when it grows
}

func (s *stepper) generate(w http.ResponseWriter, r *http.Request) {
	text, _ := io.ReadAll(r.Body)
	body, weights, born := gjson.ParseBytes(text), loadText(&s.weights), s.deaths.Load()
	if s.busy.Load() {
		answer(http.StatusServiceUnavailable, jsonType, `{"error":{"message":"busy","code":503}}`)(w, r)
		return
	}
	streamed, resumed := body.Get("stream").Bool(), body.Get(resume.Field)
	wraps := strings.HasSuffix(r.Header.Get(resume.Header), resume.WholeSuffix)
	w.Header().Set(resume.WholeHeader, either(wraps, resume.Protocol, ""))
	w.Header().Set(resume.Header, resume.Protocol)
	w.Header().Set(resume.NotesHeader, r.Header.Get(resume.NotesHeader))
	w.Header().Set("Content-Type", either(streamed, eventStream, jsonType))
	send := func(format string, a ...any) {
		if streamed {
			fmt.Fprintf(w, format+"\n\n", a...)
			_ = http.NewResponseController(w).Flush()
		}
	}
	if state := resumed.Get("state"); state.Exists() && state.Get("weights").Str != weights && !resumed.Get("any_weights").Bool() {
		send(": serry refused the new instance has other weights")
		return
	}
	id, replayed, all := mockClock.Add(1), resumed.Get("chunks").Array(), ""
	for i := range body.Get("max_tokens").Int() {
		token := fmt.Sprint(weights, i, " ")
		if int(i) < len(replayed) {
			token = replayed[i].Get("text").Str
		} else {
			for i >= s.allowed.Load() && s.deaths.Load() == born && r.Context().Err() == nil {
				send(either(wraps, resume.HeartbeatNote+"0.0", ": keep-alive"))
				time.Sleep(5 * time.Millisecond)
			}
			if s.deaths.Load() != born || r.Context().Err() != nil {
				crash(w, r)
			}
			if int(i) == len(replayed) {
				send(`: serry state {"weights":%q}`, weights)
			}
			send(`: serry chunk 1 {"text":%q,"pad":%q}`, token, strings.Repeat(" ", int(body.Get("logprobs").Int())))
		}
		all += token
		if !wraps {
			send(`data: {"id":"%d","choices":[{"index":0,"text":%q}]}`, id, token)
		}
	}
	if wraps {
		status, final := http.StatusOK, fmt.Sprintf(`{"choices":[{"text":%q}]}`, all)
		if code := body.Get("fails_with"); code.Exists() {
			status, final = int(code.Int()), `{"error":{"message":"its own","code":"own"}}`
		}
		send(`data: {"serry_whole":{"status":%d,"headers":{"content-type":[%q]}},"body":%s}`, status, jsonType, final)
	}
	send("data: [DONE]")
	if !streamed {
		fmt.Fprintf(w, `{"choices":[{"text":%q}]}`, all)
	}
}

// fleetRig is a proxy before steppers, which all have the weights "a" and allow five tokens. Only the first takes requests.
type fleetRig struct {
	*vllmRig
	steppers []*stepper
}

func startFleet(t *testing.T, instances int, change func(*Config)) *fleetRig {
	r := &fleetRig{vllmRig: startVLLM(t, instances, change, withPlugin)}
	for i, e := range r.engines {
		s := &stepper{server: e}
		s.weights.Store("a")
		s.allowed.Store(5)
		e.fail(s.generate)
		r.steppers = append(r.steppers, s)
		r.proxy.fleet.drain(e.URL, either(i == 0, serving, draining))
	}
	return r
}

// enable lets some steppers take requests, and finish them.
func (r *fleetRig) enable(steppers ...*stepper) {
	for _, s := range steppers {
		s.allowed.Store(1 << 30)
		r.proxy.fleet.drain(s.URL, serving)
	}
}

// reader is a client's stream.
type reader struct {
	t       *testing.T
	lines   *bufio.Scanner
	text    string
	failure gjson.Result
	empty   int // lines
}

// read reads until a condition holds or the stream ends.
func (s *reader) read(condition func() bool) {
	for !condition() && s.lines.Scan() {
		data, _ := strings.CutPrefix(s.lines.Text(), "data: ")
		assert.NotContains(s.t, data, "serry ")
		s.text += gjson.Get(data, "choices.0.text").Str
		s.empty += either(data == "", 1, 0)
		if failure := gjson.Get(data, "error"); failure.Exists() {
			s.failure = failure
		}
	}
}

func (s *reader) rest() string {
	s.read(func() bool { return false })
	return s.text + s.failure.Get("code").Str
}

// stream begins a stream of some length, and reads its first five tokens.
func (r *fleetRig) stream(tokens int, more string) *reader {
	response, err := r.open(r.t.Context(), "POST", "/v1/completions", fmt.Sprintf(`{"stream":true,"prompt":"hi","max_tokens":%d%s}`, tokens, more))
	require.NoError(r.t, err)
	r.t.Cleanup(func() { response.Body.Close() })
	s := &reader{t: r.t, lines: bufio.NewScanner(response.Body)}
	s.read(func() bool { return strings.Count(s.text, " ") >= 5 })
	return s
}

func said(weights string, from, to int) string {
	var text strings.Builder
	for i := from; i < to; i++ {
		fmt.Fprint(&text, weights, i, " ")
	}
	return text.String()
}

func (r *fleetRig) kill(s *stepper) {
	s.vllm.sick.Store(true)
	s.deaths.Add(1)
}

func TestStreamWaitsForABusySurvivor(t *testing.T) {
	long.Slow(t)
	r := startFleet(t, 2, func(c *Config) { c.KeepAlive = 10 * time.Millisecond })
	s, survivor := r.stream(10, ""), r.steppers[1]
	survivor.busy.Store(true)
	r.enable(survivor)
	r.kill(r.steppers[0])
	r.until(func() bool { return len(survivor.requests()) > r.proxy.cfg.Retries+2 })
	before := s.empty
	s.read(func() bool { return s.empty > before+400 }) // more than the dead instance can have sent
	survivor.busy.Store(false)
	require.Equal(t, said("a", 0, 10), s.rest())
}

func TestNetworkFaultIsNoCrash(t *testing.T) {
	r := startFleet(t, 2, func(c *Config) { c.CrashWindow = patience })
	s, survivor := r.stream(10, ""), r.steppers[1]
	survivor.fail(crash)
	r.enable(survivor)
	r.kill(r.steppers[0])
	r.until(func() bool { return len(survivor.requests()) > r.proxy.cfg.MaxCrashes })
	survivor.fail(survivor.generate)
	require.Equal(t, said("a", 0, 10), s.rest())
}

func TestRefusalExcludesOnlyItsInstance(t *testing.T) {
	r := startFleet(t, 4, nil)
	s := r.stream(10, "")
	r.steppers[1].weights.Store("b")
	r.steppers[2].fail(answer(http.StatusBadRequest, jsonType, `{"error":{"message":"the prompt is too long"}}`))
	r.enable(r.steppers[1:3]...)
	r.kill(r.steppers[0])
	r.until(func() bool { return len(r.engines[1].requests())+len(r.engines[2].requests()) == 2 })
	r.enable(r.steppers[3])
	require.Equal(t, said("a", 0, 10), s.rest())
	require.Len(t, slices.Concat(r.engines[1].requests(), r.engines[2].requests()), 2)
}

func TestOtherWeightsNeedAFlag(t *testing.T) {
	for _, allowed := range []bool{false, true} {
		r := startFleet(t, 2, func(c *Config) { c.AnyWeights = allowed })
		s := r.stream(10, "")
		r.steppers[0].weights.Store("b")
		r.steppers[1].weights.Store("b")
		r.steppers[0].deaths.Add(1)
		r.enable(r.steppers...)
		require.Equal(t, said("a", 0, 5)+either(allowed, said("b", 5, 10), notContinuableCode), s.rest())
		require.Equal(t, !allowed, strings.Contains(s.failure.Raw, "other weights"))
	}
}

func TestWithoutThePluginAStreamStaysWithItsModelAndRoom(t *testing.T) {
	listed := []string{`"id":"a","max_model_len":40`, `"id":"b","max_model_len":40`, `"id":"a","max_model_len":13`, `"id":"a","max_model_len":14`}
	n := 0
	r := startVLLM(t, len(listed), nil, func(m *mockVLLM) { m.listed.Store(listed[n]); n++ })
	for _, e := range r.engines[1:] {
		r.proxy.fleet.drain(e.URL, draining)
	}
	path, body := streamRequest(false, `,"max_tokens":12`)
	direct := r.direct(path, body)
	rest := r.begin(path, body, 3, func(w http.ResponseWriter, request *http.Request, m *mockVLLM) {
		r.proxy.fleet.drain(r.engines[0].URL, draining)
		for _, e := range r.engines[1:] {
			r.proxy.fleet.drain(e.URL, serving)
		}
		crash(w, request)
	})
	require.Equal(t, assemble(t, direct), assemble(t, rest()))
	require.Len(t, r.engines[3].requests(), 1)
	require.Empty(t, slices.Concat(r.engines[1].requests(), r.engines[2].requests()))
}

func TestContinuationPrefersAnInstanceOfItsStore(t *testing.T) {
	r := startFleet(t, 4, func(c *Config) { c.Policy.Routing = policy.RoundRobin })
	for i, store := range []string{"x", "", "x", "y"} {
		r.engines[i].vllm.store.Store(store)
		r.until(func() bool { return r.instance(r.engines[i]).Get("store").Str == store })
	}
	streams := []*reader{r.stream(10, ""), r.stream(10, ""), r.stream(10, "")}
	r.enable(r.steppers[1:]...)
	r.kill(r.steppers[0])
	for _, s := range streams {
		require.Equal(t, said("a", 0, 10), s.rest())
	}
	require.Len(t, r.engines[2].requests(), len(streams))
}

func TestPrefillerOfAContinuationGetsTheState(t *testing.T) {
	for _, plugin := range []bool{false, true} {
		r := startRoles(t, func(c *Config) { c.Protocol = NIXL }, withPlugin, P, D)
		prefiller, decoder := r.engines[0], &stepper{server: r.engines[1]}
		prefiller.change(func() { prefiller.vllm = &mockVLLM{} })
		prefiller.vllm.stalled.Store(either(plugin, "0", "")) // release 0.2.0 of the plugin lacks this header
		prefiller.vllm.plugin.Store(true)
		r.until(func() bool { return r.instance(prefiller).Get("plugin").Bool() })
		decoder.weights.Store("a")
		decoder.allowed.Store(5)
		decoder.fail(decoder.generate)
		s := (&fleetRig{vllmRig: r}).stream(10, "")
		decoder.deaths.Add(1)
		decoder.allowed.Store(10)
		require.Equal(t, said("a", 0, 10), s.rest())
		require.Len(t, prefiller.requests(), either(plugin, 2, 1), "a prefiller that cannot compare its model computes nothing")
		if got := prefiller.requests(); plugin {
			require.JSONEq(t, `{"chunks":[],"items":[],"state":{"weights":"a"},"any_weights":false}`, got[1].body.Get(resume.Field).Raw)
			require.Equal(t, resume.Replay, got[1].header.Get(resume.Header))
		}
	}
}

func TestDrainMovesStreams(t *testing.T) {
	r := startFleet(t, 2, nil)
	old, s := r.steppers[0], r.stream(10, "")
	r.enable(r.steppers[1])
	r.refused(r.do("POST", "/instances/drain?move=perhaps&url="+old.URL, ""), http.StatusBadRequest, "invalid_parameter")

	require.Equal(t, http.StatusOK, r.do("POST", "/instances/drain?url="+old.URL, "").StatusCode)
	old.allowed.Store(7)
	s.read(func() bool { return strings.Contains(s.text, "a6") })
	require.Empty(t, r.engines[1].requests(), "a plain drain moves nothing")

	require.Equal(t, http.StatusOK, r.do("POST", "/instances/drain?move=true&url="+old.URL, "").StatusCode)
	require.Equal(t, said("a", 0, 10), s.rest())
	require.Zero(t, r.instance(old.server).Get("requests").Int())
	r.counted(streamMoved, 1)
	r.counted(streamContinued, 0)
}

func TestDrainSaysWhatItDoes(t *testing.T) {
	file, err := os.Create(filepath.Join(t.TempDir(), "log"))
	require.NoError(t, err)
	t.Cleanup(func() { file.Close() })
	log := func() string {
		text, _ := os.ReadFile(file.Name())
		return string(text)
	}
	r := startFleet(t, 2, func(c *Config) { c.Log = slog.New(slog.NewTextHandler(file, nil)) })
	old, s := r.steppers[0], r.stream(3000, "")
	logged := func(text string) {
		r.until(func() bool { return strings.Contains(log(), text) })
	}
	for query, want := range map[string]string{"": "it is missing", "url=ftp://x": "want a URL", "url=127.0.0.1:1": `no instance has \"http://127.0.0.1:1\"`} {
		require.Contains(t, r.do("POST", "/instances/drain?"+query, "").text, want)
	}
	for query, body := range map[string]string{"&mvoe=true": "", "&Move=true": "", "&move=": "", "?move=true": "", "": `{"move": true}`} {
		r.refused(r.do("POST", "/instances/drain?url="+old.URL+query, body, "Content-Type", "application/json"), http.StatusBadRequest, "invalid_parameter")
	}
	require.False(t, r.instance(old.server).Get("draining").Bool())
	r.do("POST", "/instances/drain?reason=upgrade&url="+old.URL, "")
	logged("parameter=reason")
	r.do("POST", "/instances/drain?move=true&url="+old.URL, "")
	logged("move=true")
	old.allowed.Store(7)
	logged("stream stays on a drained instance")
	r.enable(r.steppers[1])
	r.until(func() bool {
		old.allowed.Add(1)
		return strings.Contains(log(), `"stream moved" from=`+old.URL)
	})
	require.Equal(t, said("a", 0, 3000), s.rest())
	require.Equal(t, 1, strings.Count(log(), "stream stays"))

	r.do("POST", "/instances/resume?url="+old.URL+"&url="+r.steppers[1].URL, "")
	require.Equal(t, 2, strings.Count(log(), "takes requests again"))

	r = startFleet(t, 1, func(c *Config) { c.Retries = 0 })
	r.refused(r.do("POST", "/instances/drain?move=true&url="+r.steppers[0].URL, ""), http.StatusBadRequest, "invalid_parameter")
}

func TestStreamThatCannotMoveFinishesWhereItIs(t *testing.T) {
	r := startFleet(t, 4, nil)
	old, s := r.steppers[0], r.stream(3000, "")
	r.steppers[1].weights.Store("b")
	r.steppers[2].busy.Store(true)
	r.steppers[3].fail(func(w http.ResponseWriter, request *http.Request) { // it fails after a token, but has not repeated the events
		w.Header().Set(resume.Header, resume.Protocol)
		answer(http.StatusOK, eventStream, ": serry chunk 1 {\"text\":\"wrong \"}\n\n")(w, request)
	})
	r.enable(r.steppers[1:]...)
	r.proxy.fleet.drain(old.URL, moving)
	r.until(func() bool {
		return !slices.ContainsFunc(r.engines, func(e *server) bool { return len(e.requests()) == 0 })
	})
	old.allowed.Store(3000)
	require.Equal(t, said("a", 0, 3000), s.rest())
	r.counted(streamMoved, 0)
}

func TestStreamWithoutThePluginMoves(t *testing.T) {
	for _, chat := range []bool{false, true} {
		r := startVLLM(t, 2, nil, nil)
		path, body := streamRequest(chat, `,"max_tokens":12`)
		direct := r.direct(path, body)
		rest := r.begin(path, body, 3, func(w http.ResponseWriter, request *http.Request, _ *mockVLLM) {
			r.proxy.fleet.drain("http://"+request.Host, moving)
			fmt.Fprint(w, keepAliveComment)
			_ = http.NewResponseController(w).Flush()
			hang(w, request)
		})
		require.Equal(t, assemble(t, direct), assemble(t, rest()))
		r.counted(streamMoved, 1)
	}
}

func TestStreamsOfAnUnlistedInstanceMove(t *testing.T) {
	file := filepath.Join(t.TempDir(), "instances")
	list := func(urls ...string) {
		require.NoError(t, os.WriteFile(file+".new", []byte(strings.Join(urls, "\n")), 0o600))
		require.NoError(t, os.Rename(file+".new", file))
	}
	r := startFleet(t, 2, func(c *Config) {
		list(c.Sources[0].String(), c.Sources[1].String())
		source, err := discover.Parse("file://"+file, 0)
		require.NoError(t, err)
		c.Sources, c.MoveUnlisted = []Source{{policy.Plain, source}}, true
	})
	s := r.stream(10, "")
	r.enable(r.steppers[1])
	list(r.engines[1].URL)
	require.Equal(t, said("a", 0, 10), s.rest())
	r.counted(streamMoved, 1)
}

func TestHungInstanceIsTakenOutUntilAProbeSucceeds(t *testing.T) {
	long.Slow(t)
	for _, reports := range []bool{false, true} {
		t.Run(fmt.Sprint("reports=", reports), func(t *testing.T) {
			t.Parallel()
			r := startFleet(t, 2, func(c *Config) {
				c.StallTimeout, c.ProbeTimeout = either(reports, patience, 3*time.Second), 3*time.Second
			})
			hung, s := r.steppers[0], r.stream(10, "")
			hung.allowed.Store(0)
			answered := make(chan reply)
			go func() { answered <- r.post(`{"prompt":"hi","max_tokens":3}`) }()
			r.until(func() bool { return len(hung.requests()) == 2 })
			r.enable(r.steppers[1])
			if reports {
				hung.vllm.stalled.Store("60.5")
			}
			require.Equal(t, said("a", 0, 10), s.rest())
			require.Equal(t, said("a", 0, 3), gjson.Get((<-answered).text, "choices.0.text").Str)
			hung.vllm.stalled.Store(either(reports, "0", ""))
			r.until(func() bool { return len(hung.requests()) > 2 && r.instance(hung.server).Get("hung").Bool() })
			require.EqualValues(t, 1, hung.requests()[2].body.Get("max_tokens").Int())
			require.False(t, r.instance(hung.server).Get("ready").Bool())
			hung.allowed.Store(1)
			r.until(func() bool { return r.instance(hung.server).Get("ready").Bool() })
		})
	}
}

// Whatever happens to a mixed fleet, each stream is whole while one instance with its weights is left.
func TestLongStreamsInARestlessFleet(t *testing.T) {
	long.Slow(t)
	const tokens = 2000
	r := startFleet(t, 5, func(c *Config) { c.MaxCrashes = 0 })
	var streams []*reader
	for range 4 {
		streams = append(streams, r.stream(tokens, ""))
	}
	r.steppers[4].weights.Store("b")
	var readers sync.WaitGroup
	for _, s := range streams {
		readers.Go(func() { assert.Equal(t, said("a", 0, tokens), s.rest()) })
	}
	random := rand.New(rand.NewPCG(1, 2))
	for allowed := int64(0); allowed < tokens; allowed += 50 {
		s := r.steppers[random.IntN(len(r.steppers))]
		s.busy.Store(random.IntN(4) == 0)
		s.deaths.Add(int64(random.IntN(2)))
		r.proxy.fleet.drain(s.URL, []drainState{serving, serving, moving}[random.IntN(3)])
		for _, s := range r.steppers {
			s.allowed.Store(allowed)
		}
		time.Sleep(25 * time.Millisecond)
	}
	r.steppers[1].busy.Store(false)
	for _, s := range r.steppers {
		s.allowed.Store(tokens)
	}
	r.enable(r.steppers[1])
	readers.Wait()
}

func TestAbortedResponseIsNotTakenForComplete(t *testing.T) {
	metrics := func(aborts int64) string {
		return fmt.Sprintf("vllm:prompt_tokens_total{} 1\nvllm:request_success_total{finished_reason=\"abort\"} %d\n", aborts)
	}
	r := startVLLM(t, 1, nil, func(m *mockVLLM) { m.metrics.Store(metrics(0)) })
	e := r.engines[0]
	r.until(func() bool {
		r.proxy.fleet.mu.Lock()
		defer r.proxy.fleet.mu.Unlock()
		return r.proxy.fleet.engines[0].counters.Known
	})
	var aborts atomic.Int64
	streamRead := make(chan struct{}, 1)
	e.fail(func(w http.ResponseWriter, request *http.Request) {
		body, _ := io.ReadAll(request.Body)
		text := "whole"
		if aborts.Add(-1) >= 0 {
			text = "cut"
			e.vllm.metrics.Store(metrics(mockClock.Add(1)))
		}
		response := `{"id":"r","model":"m","status":"completed","text":"` + text + `"}`
		if !gjson.GetBytes(body, "stream").Bool() {
			answer(http.StatusOK, jsonType, response)(w, request)
			return
		}
		answer(http.StatusOK, eventStream, named(`response.created "response":{"id":"r","model":"m"}`, `delta "sequence_number":6`))(w, request)
		_ = http.NewResponseController(w).Flush()
		if text == "cut" {
			<-streamRead
		}
		fmt.Fprint(w, named(`response.completed "response":`+response))
	})
	require.Contains(t, r.do("POST", responsesAPI.path, streamed).text, "response.completed")
	aborts.Store(1)
	require.Contains(t, r.do("POST", responsesAPI.path, whole).text, "whole")

	aborts.Store(1)
	response, err := r.open(t.Context(), "POST", responsesAPI.path, streamed)
	require.NoError(t, err)
	defer response.Body.Close()
	streamRead <- struct{}{}
	text, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.NotContains(t, string(text), "response.completed")
	events := strings.Split(string(text), "data: ")
	failure, _, _ := strings.Cut(events[3], "\n")
	require.True(t, json.Valid([]byte(failure)) && json.Valid([]byte(events[4])), string(text))
	require.Equal(t, `["error","stream_not_continuable",7,"stream_not_continuable"]`, gjson.Get(failure, "[type,code,sequence_number,error.code]").Raw)
	require.Equal(t, `["response.failed",8,"r","failed"]`, gjson.Get(events[4], "[type,sequence_number,response.id,response.status]").Raw)
	require.Equal(t, gjson.Get(failure, "message").Str, gjson.Get(events[4], "response.error.message").Str)
}

func TestAbortThatThePluginReportsIsNoCrash(t *testing.T) {
	r := startVLLM(t, 2, func(c *Config) { c.MaxCrashes, c.CrashWindow = 1, patience }, withPlugin)
	failOnce(r.engines, answer(http.StatusServiceUnavailable, jsonType, `{"error":{"message":"EngineCore has aborted it","code":"request_aborted"}}`))
	r.served(r.post(whole))
}
