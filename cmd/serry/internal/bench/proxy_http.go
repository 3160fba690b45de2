package bench

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/internal/proxy/mockengine"
	"github.com/serry-project/serry/internal/proxy/policy"
)

const (
	pacedTokens, pacedInterval = 64, 30 * time.Millisecond
	floodTokens                = 8
	promptBytes                = 2000
)

// mockFleet is a set of mock engines in this process. The text of each token is the time at which it was sent.
type mockFleet struct {
	epoch   time.Time
	direct  string   // the URL of a plain engine
	flags   []string // the flags that name the prefill and decode engines, valid for both proxies
	servers []*http.Server
}

func startMockFleet(interval time.Duration) (*mockFleet, error) {
	m, fabric := &mockFleet{epoch: time.Now()}, new(mockengine.Fabric)
	for _, role := range []policy.Role{policy.Plain, policy.Prefill, policy.Prefill, policy.Decode, policy.Decode} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			m.close()
			return nil, err
		}
		url, port := "http://"+l.Addr().String(), l.Addr().(*net.TCPAddr).Port
		server := &http.Server{Handler: &mockengine.Engine{Fabric: fabric, Role: role, Port: port, Interval: interval,
			Text: func() string { return strconv.FormatInt(int64(time.Since(m.epoch)), 10) }}}
		go func() { _ = server.Serve(l) }()
		m.servers = append(m.servers, server)
		switch role {
		case policy.Plain:
			m.direct = url
		case policy.Prefill:
			m.flags = append(m.flags, "--prefill", url, strconv.Itoa(port))
		default:
			m.flags = append(m.flags, "--decode", url)
		}
	}
	return m, nil
}

func (m *mockFleet) close() {
	for _, s := range m.servers {
		_ = s.Close()
	}
}

// streamer runs the clients of one contestant, and collects their latencies.
type streamer struct {
	name, url string
	fleet     *mockFleet
	client    *http.Client
	process   *serverProcess // the proxy; nil if the clients call an engine directly

	mu           sync.Mutex
	first, later times
	rates        []float64 // requests per second, in each round
}

// stream makes one request, and returns the latency of each token.
func (s *streamer) stream(ctx context.Context, tokens int, latencies []int64) ([]int64, error) {
	body := fmt.Sprintf(`{"model":%q,"stream":true,"max_tokens":%d,"prompt":"%016x %s"}`, mockengine.Model, tokens, rand.Uint64N(1024)*0x9e3779b97f4a7c15, promptFiller)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, s.url+"/v1/completions", strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	asked := int64(time.Since(s.fleet.epoch))
	response, err := s.client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	lines := bufio.NewScanner(response.Body)
	for latencies = latencies[:0]; lines.Scan(); {
		if _, text, ok := bytes.Cut(lines.Bytes(), []byte(`"text":"`)); ok {
			text, _, _ = bytes.Cut(text, []byte(`"`))
			sent, _ := strconv.ParseInt(string(text), 10, 64)
			if len(latencies) == 0 {
				sent = asked
			}
			latencies = append(latencies, int64(time.Since(s.fleet.epoch))-sent)
		}
	}
	if len(latencies) != tokens {
		return nil, fmt.Errorf("%s: status %d with %d of %d tokens (%v)", s.name, response.StatusCode, len(latencies), tokens, lines.Err())
	}
	return latencies, nil
}

var promptFiller = strings.Repeat("word ", promptBytes/5)

// turn runs the streams for one round. They start at random times within warmup, and only the requests that begin after that are counted.
func (s *streamer) turn(ctx context.Context, cfg ProxyConfig, tokens int, warmup time.Duration) error {
	group, ctx := errgroup.WithContext(ctx)
	var requests atomic.Int64
	from := time.Now().Add(warmup)
	for range cfg.Streams {
		group.Go(func() (err error) {
			time.Sleep(rand.N(warmup)) // evenly spaced starts would line up with the interval between tokens
			var latencies []int64
			for begin, counted := time.Now(), false; !counted || begin.Sub(from) < cfg.Turn; begin = time.Now() {
				if latencies, err = s.stream(ctx, tokens, latencies); err != nil {
					return err
				}
				counted = begin.After(from)
				if counted {
					requests.Add(1)
					s.record(latencies)
				}
			}
			return nil
		})
	}
	err := group.Wait()
	s.rates = append(s.rates, float64(requests.Load())/time.Since(from).Seconds())
	return err
}

func (s *streamer) record(latencies []int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.first.add(latencies[0])
	for _, ns := range latencies[1:] {
		s.later.add(ns)
	}
}

func loopbackPort() (string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	defer l.Close()
	return strconv.Itoa(l.Addr().(*net.TCPAddr).Port), nil
}

// start runs a proxy, and waits until it serves a request.
func (s *streamer) start(ctx context.Context, command []string) error {
	port, err := loopbackPort()
	if err != nil {
		return err
	}
	s.url = "http://127.0.0.1:" + port
	args := slices.Concat(command[1:], []string{"--host", "127.0.0.1", "--port", port}, s.fleet.flags)
	if s.process, err = startServerProcess(s.name, exec.Command(command[0], args...), io.Discard); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return s.process.await(ctx, "its first answer", func() bool {
		_, err := s.stream(ctx, 1, nil)
		return err == nil
	})
}

// proxyContest runs the rounds of one case. The first streamer is the direct one, and the second is serry's.
func proxyContest(ctx context.Context, o Options, cfg ProxyConfig, tokens int, interval time.Duration) ([]*streamer, error) {
	fleet, err := startMockFleet(interval)
	if err != nil {
		return nil, err
	}
	defer fleet.close()
	names, commands := []string{"direct", "serry proxy"}, [][]string{nil, {o.Self[0], "proxy", "--protocol", "sglang", "--grace", "0"}}
	if cfg.Router != "" {
		port, err := loopbackPort()
		if err != nil {
			return nil, err
		}
		names, commands = append(names, "sglang-router"), append(commands, []string{cfg.Router, "-m", "sglang_router.launch_router", "--pd-disaggregation",
			"--policy", "cache_aware", "--log-level", "warn", "--prometheus-host", "127.0.0.1", "--prometheus-port", port})
	}
	var all []*streamer
	for i, name := range names {
		s := &streamer{name: name, url: fleet.direct, fleet: fleet, first: newTimes(), later: newTimes(),
			client: &http.Client{Timeout: time.Minute, Transport: &http.Transport{MaxIdleConnsPerHost: cfg.Streams}}}
		all = append(all, s)
		if commands[i] == nil {
			continue
		}
		err = s.start(ctx, commands[i])
		if s.process != nil {
			defer s.process.stop()
		}
		if err != nil {
			return nil, err
		}
	}
	for round := range cfg.Rounds {
		for i := range all {
			s := all[(round+i)%len(all)]
			if err := s.turn(ctx, cfg, tokens, max(time.Duration(tokens)*interval, cfg.Turn/10)); err != nil {
				return nil, err
			}
			s.client.CloseIdleConnections()
		}
	}
	return all, nil
}

func proxyHTTP(ctx context.Context, o Options, cfg ProxyConfig, r *Result) error {
	if cfg.Router != "" && exec.CommandContext(ctx, cfg.Router, "-c", "import sglang_router").Run() != nil {
		r.note("skipped --router %s: it cannot import sglang_router (make bench-proxy installs it)", cfg.Router)
		cfg.Router = ""
	}
	paced, err := proxyContest(ctx, o, cfg, pacedTokens, min(pacedInterval, cfg.Turn/pacedTokens))
	if err != nil {
		return err
	}
	for what, of := range []func(*streamer) times{func(s *streamer) times { return s.first }, func(s *streamer) times { return s.later }} {
		name, direct := [...]string{"first token", "later tokens"}[what], of(paced[0]).summary("").P99
		for i, s := range paced {
			row := of(s).summary(name + ": " + s.name)
			r.Rows = append(r.Rows, row)
			if i > 0 {
				r.figure("added to the p99 of the "+row.Name, max(0, row.P99-direct))
			}
		}
	}
	flooded, err := proxyContest(ctx, o, cfg, floodTokens, 0)
	for _, s := range flooded {
		slices.Sort(s.rates)
		r.note("%s: %.0f requests per second (median of the rounds)", s.name, s.rates[len(s.rates)/2])
	}
	return err
}
