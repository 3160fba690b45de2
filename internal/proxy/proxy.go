// Package proxy is an OpenAI-compatible HTTP server that routes requests over prefill and decode engines, or over plain ones,
// with the decisions of package policy.
package proxy

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"net/http"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"
	"golang.org/x/sync/semaphore"

	"github.com/serry-project/serry/internal/model/tokenizer"
	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/kvevents"
	"github.com/serry-project/serry/internal/proxy/policy"
)

// Source is where the engines of one role are found.
type Source struct {
	Role policy.Role
	discover.Source
}

// Config configures a Proxy. Start from Defaults.
type Config struct {
	Sources  []Source
	Protocol Protocol
	Policy   policy.Config

	StoreEvents []string // host:port of the KV events of each master of the shared store

	Tokenize  Tokenize
	Tokenizer *tokenizer.Tokenizer // if set, it is used for the requests that it can handle, and the engine for the others

	Inner bool // the clients are other proxies, which continue the streams

	AnyWeights   bool // an instance with other weights may continue a stream
	MoveUnlisted bool // the streams of an instance that its source no longer lists move at once

	Recover         bool          // the proxy tells paused vLLM groups how to go on
	RecoveryTimeout time.Duration // after which such a group gives up

	Retries       int
	MaxCrashes    int           // deaths of instances after which a request is given up; 0 for no limit
	CrashWindow   time.Duration // after a request's first token on an instance, within which a death counts against it
	Timeout       time.Duration // for a whole request
	StallTimeout  time.Duration // for a prefill, and for each part of a stream
	ClientTimeout time.Duration // for a client to send its request, and to accept each part of the answer
	KeepAlive     time.Duration // of silence in a stream, after which its client gets a comment
	ProbeInterval time.Duration // between health checks, and between lookups of the sources
	ProbeTimeout  time.Duration // for the answer to a health check, once it has a connection

	MaxBody     int64 // bytes of a request, of an answer that is not streamed, and of one event
	MaxBuffered int64 // bytes of all of those together; the records of streams may take half as much again
	MaxRequests int64

	MetricsFile string // if set, /metrics also has the metrics in this file

	Certificate *Secret[*tls.Certificate] // if set, the server speaks TLS
	ClientKeys  *Secret[Keys]             // if set, clients need one of them, which the engines do not see
	EngineKey   *Secret[Keys]             // if set, it replaces APIKey
	Tracer      trace.Tracer              // if set, requests have spans

	APIKey     string // sent to engines, unless a client's key is passed on
	AdminToken string // required by the admin routes
	AdminOpen  bool   // without a token, the admin routes are open
	Log        *slog.Logger
}

// Defaults returns the default configuration, without sources.
func Defaults() Config {
	return Config{Protocol: Mooncake, Policy: policy.Defaults(), Tokenize: Auto, Retries: 2, MaxCrashes: 3, CrashWindow: 10 * time.Second,
		Timeout: 30 * time.Minute, StallTimeout: 2 * time.Minute, ClientTimeout: 30 * time.Second, ProbeInterval: time.Second,
		RecoveryTimeout: 2 * time.Minute, KeepAlive: 10 * time.Second, ProbeTimeout: probeTimeout, MaxBody: 32 << 20, MaxBuffered: 512 << 20, MaxRequests: 4096, Log: slog.New(slog.DiscardHandler)}
}

// Proxy is the server's handler.
type Proxy struct {
	cfg       Config
	mux       *http.ServeMux
	transport *http.Transport
	fleet     *fleet
	metrics   *metrics
	decisions decisionLog

	tokenChecks *tokenChecks

	requests, buffered, bodies, tokenizing *semaphore.Weighted
	records                                *recordPool
	stopping                               atomic.Bool

	cancel context.CancelFunc
	tasks  sync.WaitGroup
}

// New returns a proxy, which begins to look for its engines. The caller must close it.
func New(cfg Config) *Proxy {
	p := &Proxy{cfg: cfg, mux: http.NewServeMux(), tokenChecks: newTokenChecks(), requests: semaphore.NewWeighted(cfg.MaxRequests),
		buffered: semaphore.NewWeighted(cfg.MaxBuffered), bodies: semaphore.NewWeighted(bodyQuota(cfg.MaxBuffered)),
		tokenizing: semaphore.NewWeighted(int64(runtime.GOMAXPROCS(0)))}
	p.transport = &http.Transport{
		DialContext:            (&net.Dialer{Timeout: probeTimeout}).DialContext,
		TLSHandshakeTimeout:    probeTimeout,
		MaxIdleConnsPerHost:    int(cfg.MaxRequests),
		IdleConnTimeout:        4 * time.Second, // the engines' servers close idle connections after 5 s
		MaxResponseHeaderBytes: 64 << 10,
		DisableCompression:     true,
	}
	p.metrics = newMetrics(func() []instanceStatus { return p.fleet.status() })
	p.records = &recordPool{limit: cfg.MaxBuffered / 2, each: cfg.MaxBody, shares: map[*recordShare]int64{}}
	p.records.onDrop = p.metrics.addRecords(p.records).Inc
	p.fleet = newFleet(&p.cfg, p.transport, p.metrics)
	p.routes()
	ctx, cancel := context.WithCancel(context.Background())
	p.cancel, p.fleet.life = cancel, ctx
	if len(cfg.StoreEvents) > 0 {
		sink := &storeSink{fleet: p.fleet, pool: p.fleet.scheduler.FollowStore()}
		p.metrics.addStore(p.fleet.storeStatus)
		p.tasks.Go(func() { kvevents.FollowStore(ctx, cfg.StoreEvents, sink) })
	}
	for _, source := range cfg.Sources {
		if target, fixed := source.Source.(discover.Target); fixed { // these keep their order
			p.fleet.update(ctx, source.Role, map[discover.Target]*engine{}, []discover.Target{target})
		} else {
			p.tasks.Go(func() { p.fleet.follow(ctx, source) })
		}
	}
	return p
}

func (p *Proxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// The deadline also bounds the server's own reading of a body that a handler has left unread.
	if r.ContentLength != 0 {
		_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(p.cfg.ClientTimeout))
	}
	p.allowWrite(w)
	p.mux.ServeHTTP(w, r)
}

// allowWrite gives the client time to accept what is written next.
func (p *Proxy) allowWrite(w http.ResponseWriter) {
	_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(p.cfg.ClientTimeout))
}

// Server returns an HTTP server for the proxy. Its Shutdown makes /readyz fail.
func (p *Proxy) Server() *http.Server {
	s := &http.Server{Handler: p, ReadHeaderTimeout: p.cfg.ClientTimeout, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: 64 << 10,
		ErrorLog: slog.NewLogLogger(p.cfg.Log.Handler(), slog.LevelWarn)}
	if certificate := p.cfg.Certificate; certificate != nil {
		s.TLSConfig = &tls.Config{GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return certificate.get(p.cfg.Log), nil }}
	}
	s.RegisterOnShutdown(func() { p.stopping.Store(true) })
	return s
}

// Wait returns when all requests have ended, including those whose clients have left. Call it after the server has stopped.
func (p *Proxy) Wait(ctx context.Context) error {
	err := p.requests.Acquire(ctx, p.cfg.MaxRequests)
	if err == nil {
		p.requests.Release(p.cfg.MaxRequests)
	}
	return err
}

// Close stops the health checks, the subscriptions and the remaining requests. Call it after the server has stopped.
func (p *Proxy) Close() {
	p.cancel()
	_ = p.Wait(context.Background())
	p.tasks.Wait()
	p.fleet.tasks.Wait()
	p.transport.CloseIdleConnections()
}

func either[T any](condition bool, yes, no T) T {
	if condition {
		return yes
	}
	return no
}
