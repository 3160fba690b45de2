package bench

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os/exec"
	"slices"
	"time"

	"github.com/go-zeromq/zmq4"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/cmd/serry/internal/sim/replay"
	"github.com/serry-project/serry/internal/proxy/cost"
	"github.com/serry-project/serry/internal/proxy/mockengine"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// The benchmark part "replicas" shrinks a trace: each of its blocks becomes one of prefix.Block tokens, and everything runs replicaSpeed
// times faster, including the proxies' health checks.
const (
	replicaEngines = 8
	replicaSpeed   = 50
)

func proxyReplicas(ctx context.Context, o Options, cfg ProxyConfig, r *Result) error {
	trace, err := cfg.trace()
	if err != nil {
		return err
	}
	for _, proxies := range []int{1, 2} {
		latency := newTimes()
		hits, err := replayThrough(ctx, o, trace, proxies, latency)
		if err != nil {
			return err
		}
		name := [...]string{1: "one proxy", 2: "two proxies"}[proxies]
		r.Rows = append(r.Rows, latency.summary("first token, in the trace's time: "+name))
		r.note("%s: a hit rate of %.1f%%", name, 100*hits)
	}
	return nil
}

// replayThrough starts the given number of proxies, sends each request of a trace to a random one, and returns the engines' hit rate.
func replayThrough(ctx context.Context, o Options, trace *replay.Trace, proxies int, latency times) (float64, error) {
	engines, flags, stop, err := startCachingEngines(ctx, trace.Block)
	defer stop()
	if err != nil {
		return 0, err
	}
	client := &http.Client{Timeout: time.Minute, Transport: &http.Transport{MaxIdleConnsPerHost: 256}}
	defer client.CloseIdleConnections()
	var urls []string
	for range proxies {
		port, err := loopbackPort()
		if err != nil {
			return 0, err
		}
		args := append([]string{"proxy", "--port", port, "--grace", "0", "--health-interval", (time.Second / replicaSpeed).String()}, flags...)
		process, err := startServerProcess("serry proxy", exec.Command(o.Self[0], args...), io.Discard)
		if err != nil {
			return 0, err
		}
		defer process.stop()
		urls = append(urls, "http://127.0.0.1:"+port)
		starting, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		if err := process.await(starting, "the engines' events", func() bool { return subscribed(client, urls[len(urls)-1]) }); err != nil {
			return 0, err
		}
	}

	group, ctx := errgroup.WithContext(ctx)
	took, begin, random := make([]time.Duration, len(trace.Requests)), time.Now(), rand.New(rand.NewPCG(1, 2))
	for i, request := range trace.Requests {
		select {
		case <-time.After(time.Until(begin.Add(time.Duration(request.At * float64(time.Second) / replicaSpeed)))):
		case <-ctx.Done():
		}
		url := urls[random.IntN(proxies)]
		group.Go(func() error {
			sent := time.Now()
			err := streamPrompt(ctx, client, url, request.Keys)
			took[i] = time.Since(sent)
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return 0, err
	}
	for _, d := range took {
		latency.add(int64(d) * replicaSpeed)
	}
	var asked, hit int64
	for _, e := range engines {
		asked, hit = asked+e.Asked.Load(), hit+e.Hit.Load()
	}
	return float64(hit) / float64(max(asked, 1)), nil
}

// startCachingEngines starts engines with the simulator's caches and prefill times, and returns the proxy's flags for them.
func startCachingEngines(ctx context.Context, block int) (engines []*mockengine.Caching, flags []string, stop func(), err error) {
	var closers []io.Closer
	stop = func() {
		for _, c := range closers {
			_ = c.Close()
		}
	}
	for range replicaEngines {
		e := &mockengine.Caching{Blocks: replay.Defaults().Policy.CacheTokens / block, Events: zmq4.NewPub(ctx),
			Prefill: func(tokens, cached int) time.Duration {
				return time.Duration(cost.Prefill(tokens*block/prefix.Block, cached*block/prefix.Block, 0).Sum() * float64(time.Second) / replicaSpeed)
			}}
		server := &http.Server{Handler: e}
		closers = append(closers, e.Events, server)
		if err := e.Events.Listen("tcp://127.0.0.1:0"); err != nil {
			return nil, nil, stop, err
		}
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, nil, stop, err
		}
		go func() { _ = server.Serve(l) }()
		engines = append(engines, e)
		flags = append(flags, "--instance", fmt.Sprintf("http://%s?events=%d", l.Addr(), e.Events.Addr().(*net.TCPAddr).Port))
	}
	return engines, flags, stop, nil
}

func subscribed(client *http.Client, proxy string) bool {
	response, err := client.Get(proxy + "/metrics")
	if err != nil {
		return false
	}
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	connected := 0
	for line := range bytes.Lines(text) {
		if bytes.HasPrefix(line, []byte("serry_proxy_kv_events_connected")) && bytes.HasSuffix(line, []byte(" 1\n")) {
			connected++
		}
	}
	return connected == replicaEngines
}

func streamPrompt(ctx context.Context, client *http.Client, url string, blocks []prefix.Key) error {
	var tokens []int32
	for _, k := range blocks {
		tokens = append(tokens, slices.Repeat([]int32{int32(k & 0xffffff), int32(k >> 24 & 0xffffff)}, prefix.Block/2)...)
	}
	body, _ := json.Marshal(map[string]any{"stream": true, "max_tokens": 1, "prompt": append(tokens, 0)})
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url+"/v1/completions", bytes.NewReader(body))
	if err != nil {
		return err
	}
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != http.StatusOK {
		return fmt.Errorf("status %d: %s (%v)", response.StatusCode, answer, err)
	}
	return nil
}
