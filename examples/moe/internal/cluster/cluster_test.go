package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/engine"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/llm/llmtest"
	"github.com/serry-project/serry/examples/moe/internal/openai"
	"github.com/serry-project/serry/examples/moe/internal/sample"
	"github.com/serry-project/serry/examples/moe/internal/sched"
	"github.com/serry-project/serry/examples/moe/internal/source"
	"github.com/serry-project/serry/internal/model/tokenizer/tokenizertest"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

const (
	patience = 5 * time.Minute
	endless  = 30000 // tokens: the request runs until the test cancels it

	// holdFile names a file in the environment of workers. While it exists, they wait before they load the model.
	holdFile = "CLUSTER_TEST_HOLD"
)

// The test binary is also the worker.
func TestMain(m *testing.M) {
	if len(os.Args) < 3 || os.Args[1] != "worker" {
		os.Exit(m.Run())
	}
	for end := time.Now().Add(patience); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
		if _, err := os.Stat(os.Getenv(holdFile)); err != nil {
			break
		}
	}
	err := Worker(context.Background(), os.Args[2])
	fmt.Fprintln(os.Stderr, err)
	if errors.Is(err, ErrCannotLoad) {
		os.Exit(ExitCannotLoad)
	}
	os.Exit(1)
}

func tinyConfig(t *testing.T) Config {
	dir := t.TempDir()
	llmtest.WriteModel(t, dir, llmtest.Options{Context: 32768})
	tokenizertest.Write(t, dir)
	m, err := source.Local(dir)
	require.NoError(t, err)
	return Config{Model: m, Workers: 4, Replicas: 2, Links: "auto", Rows: 16, PrefillRows: 8, KVBytes: 64 << 20, StallTimeout: patience}
}

// fixture is a running cluster, its events, and the whole model for comparison.
type fixture struct {
	*Cluster
	t     *testing.T
	whole *llm.Model
	hold  string
	ended chan struct{}
	err   error // of Run

	eventsMu sync.Mutex
	events   []Event
}

func launchCluster(t *testing.T, cfg Config, whole *llm.Model) *fixture {
	f := &fixture{t: t, whole: whole, hold: filepath.Join(t.TempDir(), "hold"), ended: make(chan struct{})}
	t.Setenv(holdFile, f.hold)
	cfg.OnEvent = func(e Event) {
		f.eventsMu.Lock()
		defer f.eventsMu.Unlock()
		f.events = append(f.events, e)
	}
	var err error
	f.Cluster, err = New(cfg)
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		defer close(f.ended)
		f.err = f.Run(ctx)
	}()
	t.Cleanup(func() {
		cancel()
		<-f.ended
		for _, e := range f.events {
			if t.Failed() && e.Message != "" {
				t.Log(e.Time.Format(time.StampMilli), e.Message)
			}
		}
	})
	return f
}

func start(t *testing.T, cfg Config) *fixture {
	whole, err := llm.Load(cfg.Model.Path, nil)
	require.NoError(t, err)
	f := launchCluster(t, cfg, whole)
	f.allReady()
	return f
}

func (f *fixture) until(what string, cond func() bool) {
	f.t.Helper()
	for end := time.Now().Add(patience); !cond(); time.Sleep(2 * time.Millisecond) {
		select {
		case <-f.ended:
			f.t.Fatalf("the cluster ended before %s: %v", what, f.err)
		default:
		}
		require.True(f.t, time.Now().Before(end), "timed out before %s", what)
	}
}

func (f *fixture) allReady() {
	f.t.Helper()
	f.until("all workers serve", func() bool {
		return f.Health() == nil && !slices.ContainsFunc(f.Stats().Workers, func(w openai.Worker) bool { return !w.Ready })
	})
}

func (f *fixture) eventsOf(kind string) []Event {
	f.eventsMu.Lock()
	defer f.eventsMu.Unlock()
	return slices.DeleteFunc(slices.Clone(f.events), func(e Event) bool { return e.Kind != kind })
}

// kill ends the processes of some ranks at the same time, and waits until the cluster has noticed.
func (f *fixture) kill(ranks ...int) {
	f.t.Helper()
	var pids []int
	for _, r := range ranks {
		f.until("the rank has a process", func() bool { return f.Stats().Workers[r].PID != 0 })
		pids = append(pids, f.Stats().Workers[r].PID)
	}
	for _, sig := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGKILL} {
		for _, pid := range pids {
			if sig == syscall.SIGKILL || len(pids) > 1 {
				require.NoError(f.t, syscall.Kill(pid, sig))
			}
		}
	}
	f.until("the kill is noticed", func() bool {
		return !slices.ContainsFunc(f.Stats().Workers, func(w openai.Worker) bool { return slices.Contains(pids, w.PID) })
	})
}

func (f *fixture) holdReplacements()    { require.NoError(f.t, os.WriteFile(f.hold, nil, 0o600)) }
func (f *fixture) releaseReplacements() { require.NoError(f.t, os.Remove(f.hold)) }

func request(seed uint64, promptLen, maxTokens int) openai.Request {
	r := rand.New(rand.NewPCG(seed, 0))
	req := openai.Request{MaxTokens: maxTokens, Temperature: float64(seed%3) / 2, TopP: 0.9, TopK: int(seed%2) * 40, Seed: seed}
	for range promptLen {
		req.Prompt = append(req.Prompt, r.Int32N(256))
	}
	return req
}

// client reads one stream in the background.
type client struct {
	req    openai.Request
	cancel func()
	done   chan struct{}
	err    error

	mu     sync.Mutex
	tokens []openai.Token
}

func (f *fixture) submit(req openai.Request) *client {
	ctx, cancel := context.WithTimeout(f.t.Context(), patience)
	c := &client{req: req, cancel: cancel, done: make(chan struct{})}
	s, err := f.Submit(ctx, req)
	require.NoError(f.t, err)
	go func() {
		defer close(c.done)
		defer cancel()
		for t := (openai.Token{}); t.Finish == ""; {
			t, c.err = s.Next()
			if c.err != nil {
				return
			}
			c.mu.Lock()
			c.tokens = append(c.tokens, t)
			c.mu.Unlock()
		}
	}()
	return c
}

func (c *client) received() []openai.Token {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.tokens
}

// submitEndless opens n requests, and waits until each has tokens.
func (f *fixture) submitEndless(n int) (clients []*client) {
	for i := range n {
		clients = append(clients, f.submit(request(uint64(i), 5+9*i, endless)))
	}
	f.advance(clients)
	return clients
}

// advance waits until each client has a few more tokens, or all of them.
func (f *fixture) advance(clients []*client) {
	f.t.Helper()
	var want []int
	for _, c := range clients {
		want = append(want, min(len(c.received())+5, c.req.MaxTokens))
	}
	for i, c := range clients {
		f.until("a stream advances", func() bool { return len(c.received()) >= want[i] })
	}
}

// reference returns the first n tokens of a request from a single process, without their ranks.
func (f *fixture) reference(req openai.Request, n int) (want []openai.Token) {
	tokens, hashes, err := engine.Reference(context.Background(), f.whole, sched.Spec{
		Prompt: slices.Concat(f.cfg.Model.Start, req.Prompt), MaxTokens: n, Stop: req.StopTokens,
		Sampling: sample.Params{Temperature: req.Temperature, TopK: req.TopK, TopP: req.TopP, Seed: req.Seed},
	})
	require.NoError(f.t, err)
	for i, id := range tokens {
		want = append(want, openai.Token{ID: id, LogitsHash: hashes[i]})
	}
	return want
}

func (c *client) withoutRanks() (got []openai.Token) {
	for _, t := range c.received() {
		got = append(got, openai.Token{ID: t.ID, LogitsHash: t.LogitsHash})
	}
	return got
}

// verify cancels the clients, and compares their tokens and the hashes of their logits with those of a single process.
func (f *fixture) verify(clients ...*client) {
	f.t.Helper()
	for _, c := range clients {
		c.cancel()
	}
	for _, c := range clients {
		<-c.done
		got := c.withoutRanks()
		require.Equal(f.t, f.reference(c.req, len(got)), got)
	}
}

// soak kills workers at random moments while clients repeat a set of requests, and compares every token and the hash of
// all logits with a single process. A quarter of the kills hit a replacement that is still loading or joining.
func soak(t *testing.T, cfg Config, kills int, requests []openai.Request, pause time.Duration) {
	f := start(t, cfg)
	var want [][]openai.Token
	for _, req := range requests {
		want = append(want, f.reference(req, req.MaxTokens))
	}
	clients, compared := make([]*client, len(requests)), 0
	finish := func(i int) {
		<-clients[i].done
		require.NoError(t, clients[i].err)
		require.Equal(t, want[i], clients[i].withoutRanks(), "request %d", i)
		compared += len(want[i])
	}
	refill := func() {
		for i, c := range clients {
			if c != nil {
				select {
				case <-c.done:
					finish(i)
				default:
					continue
				}
			}
			clients[i] = f.submit(requests[i])
		}
	}
	wait := func(what string, cond func() bool) { f.until(what, func() bool { refill(); return cond() }) }
	victim := cfg.Workers - 1
	for k := range kills {
		if k%4 != 3 {
			wait("the replacement serves", func() bool { return f.Stats().Workers[victim].Ready })
			victim = (victim + 1) % cfg.Workers
		}
		at := time.Now().Add(rand.N(pause))
		wait("the moment of the kill", func() bool { return time.Now().After(at) })
		f.kill(victim)
		t.Logf("kill %d of %d: rank %d; %d tokens compared", k+1, kills, victim, compared)
	}
	f.allReady()
	for i := range clients {
		finish(i)
	}
	stats := f.Stats()
	require.EqualValues(t, kills, stats.Failures)
	require.Positive(t, stats.Takeovers)
	require.Empty(t, f.eventsOf("restart"))
	require.Empty(t, f.eventsOf("error"))
	t.Logf("%d kills, %d requests taken over with %d tokens restored and %d recomputed, %d tokens identical to a single process",
		kills, stats.Takeovers, stats.RestoredTokens, stats.RecomputedTokens, compared)
}

func TestKillsChangeNoBit(t *testing.T) {
	for _, links := range []string{"auto", "tcp"} {
		if testing.Short() && links == "tcp" {
			continue
		}
		t.Run(links, func(t *testing.T) {
			cfg := tinyConfig(t)
			cfg.Links = links
			var requests []openai.Request
			for i := range 6 {
				requests = append(requests, request(uint64(i), 1+15*i, 40-5*i))
			}
			soak(t, cfg, 6, requests, 40*time.Millisecond)
		})
	}
}

func TestReplacementGetsNewRequestsOnly(t *testing.T) {
	f := start(t, tinyConfig(t))
	f.kill(1) // an idle cluster admits a replacement
	f.allReady()
	clients := f.submitEndless(4)
	f.holdReplacements()
	f.kill(0)
	f.advance(clients)
	f.releaseReplacements()
	f.allReady()
	late := f.submit(request(9, 20, endless))
	f.advance(append(clients, late))
	f.verify(append(clients, late)...)
	require.Equal(t, 0, late.received()[0].Rank)
	require.Len(t, f.eventsOf("assigned"), 4+1+1, "four requests, one takeover and the late request")
	require.Len(t, f.eventsOf("resumed"), 1)
	f.until("cancelled requests are freed", func() bool { s := f.Stats(); return s.Running+s.Waiting == 0 && s.KVBytes == 0 })
}

func TestStreamsWaitWhileAnExpertHasNoReplica(t *testing.T) {
	long.Slow(t)
	cfg := tinyConfig(t)
	cfg.Slots = 5 // of 8 experts
	f := start(t, cfg)
	clients := f.submitEndless(4)
	f.holdReplacements()
	f.kill(0, 1) // the other two have room for the lost experts, and load them
	f.advance(clients)
	f.until("a survivor has read more experts", func() bool { return f.Stats().Workers[2].StorageReads+f.Stats().Workers[3].StorageReads > 16 })
	f.kill(2) // one alone has not
	f.until("the engine pauses", func() bool { return f.Health() != nil && f.Stats().Placement.Missing > 0 })
	require.ErrorContains(t, f.Health(), "replacements of ranks [0 1 2]")
	f.releaseReplacements()
	f.allReady()
	f.advance(clients)

	f.kill(0, 1, 2, 3) // and they survive the loss of every worker
	f.allReady()
	f.advance(clients)
	f.verify(clients...)
	require.NotEmpty(t, f.eventsOf("restart"))
}

func TestStreamsFailWhenNoReplacementComes(t *testing.T) {
	cfg := tinyConfig(t)
	cfg.Workers, cfg.Replicas = 2, 1
	f := start(t, cfg)
	c := f.submitEndless(1)[0]
	f.holdReplacements()
	f.kill(1)
	f.until("the engine pauses", func() bool { return f.Health() != nil })
	f.mu.Lock()
	f.cfg.StallTimeout = time.Millisecond
	f.mu.Unlock()
	<-c.done
	require.ErrorIs(t, c.err, openai.ErrUnavailable)
	require.ErrorContains(t, c.err, "ranks that do not serve: [1]")
	f.verify(c)
}

// Requests queue, are preempted and are taken over within the KV limit, and their tokens stay the same.
func TestKVLimit(t *testing.T) {
	long.Slow(t)
	cfg := tinyConfig(t)
	cfg.Workers, cfg.Rows, cfg.PrefillRows, cfg.KVBytes = 2, 64, 64, 640*cfg.Model.KVBytesPerToken()
	f := start(t, cfg)
	_, err := f.Submit(t.Context(), request(0, 600, 42))
	require.ErrorIs(t, err, openai.ErrTooLarge)
	var clients []*client
	rank0 := f.Stats().Workers[0].PID
	require.NoError(t, syscall.Kill(rank0, syscall.SIGSTOP)) // so that the requests start together
	for i := range 3 {
		clients = append(clients, f.submit(request(uint64(i), 10, 400)))
	}
	require.NoError(t, syscall.Kill(rank0, syscall.SIGCONT))
	f.until("a request has a token", func() bool { return len(clients[0].received()) > 0 })
	f.holdReplacements()
	f.kill(0)
	for _, c := range clients {
		<-c.done
		require.Len(t, c.received(), 400)
		require.Equal(t, openai.FinishLength, c.received()[399].Finish)
	}
	require.Greater(t, len(f.eventsOf("assigned")), 3)
	for _, step := range f.eventsOf("step") {
		var cached [2]int
		for _, token := range step.Tokens {
			cached[token.Owner] += 10 + token.Pos
		}
		require.LessOrEqual(t, max(cached[0], cached[1]), 640)
	}
	f.verify(clients...)
}

func TestKillWhileTheGroupForms(t *testing.T) {
	cfg := tinyConfig(t)
	whole, err := llm.Load(cfg.Model.Path, nil)
	require.NoError(t, err)
	f := launchCluster(t, cfg, whole)
	req := request(1, 8, 20)
	req.StopTokens = []int32{f.reference(req, 10)[9].ID}
	c := f.submit(req)
	f.kill(0)
	<-c.done
	require.NoError(t, c.err)
	require.Equal(t, f.reference(req, 20), c.withoutRanks())
	require.Equal(t, openai.FinishStop, c.tokens[len(c.tokens)-1].Finish)
}

func TestWorkerThatCannotLoadEndsTheCluster(t *testing.T) {
	cfg := tinyConfig(t)
	cfg.Workers = 2
	f := start(t, cfg)
	c := f.submitEndless(1)[0]
	weights := filepath.Join(cfg.Model.Path, "model.safetensors")
	require.NoError(t, os.Truncate(weights, 1000))
	f.kill(0)
	f.until("the cluster gives up", func() bool { return f.Health() != nil })
	_, err := f.Submit(t.Context(), request(0, 1, 1))
	require.ErrorIs(t, err, openai.ErrUnavailable)
	f.advance([]*client{c}) // the survivor still serves the open request
	f.verify(c)
	<-f.ended
	require.ErrorContains(t, f.err, weights)
	require.Len(t, f.eventsOf("worker_started"), 3)

	f = launchCluster(t, cfg, nil)
	<-f.ended
	require.ErrorContains(t, f.err, weights)
	require.Len(t, f.eventsOf("worker_started"), 2)
}

func TestMemoryIsCheckedUpFront(t *testing.T) {
	cfg := tinyConfig(t)
	cfg.KVBytes = 1
	_, err := New(cfg)
	require.ErrorContains(t, err, "less than one page")
	cfg.KVBytes, cfg.Rows = 1<<50, 1<<30
	_, err = New(cfg)
	require.ErrorIs(t, err, llm.ErrNoMemory)
}

func TestStreamOrdersAndDeduplicates(t *testing.T) {
	s := newStream(t.Context(), sched.Spec{})
	for i, pos := range []int{0, 2, 0, 1, 2} {
		added, _, err := s.add(engine.Token{Pos: pos, Token: int32(10 + pos)})
		require.NoError(t, err)
		require.Equal(t, []int{1, 0, 0, 2, 0}[i], added)
	}
	require.Equal(t, []int32{10, 11, 12}, s.resume().Submit.Output)
	_, _, err := s.add(engine.Token{Pos: 1, Token: 11, Hash: 7})
	require.ErrorContains(t, err, "different logits")
}
