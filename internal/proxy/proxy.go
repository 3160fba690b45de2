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

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/model/tokenizer"
	"github.com/serry-project/serry/internal/observe/certmetric"
	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/failover"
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

	StoreEvents []string // for each master of the shared store, the host:port of its KV events

	Tokenize  Tokenize
	Tokenizer *tokenizer.Tokenizer // if set, it tokenizes the requests that it can, and an engine tokenizes the rest

	Router bool // the sources list routers, which choose the engines
	Inner  bool // the clients are other proxies, which continue the streams

	AnyWeights   bool // an instance with other weights may continue a stream
	MoveUnlisted bool // move an instance's streams as soon as its source no longer lists it

	Recover         bool          // the proxy sends recovery instructions to paused vLLM groups
	RecoveryTimeout time.Duration // how long a paused group waits for instructions before it gives up

	Retries       int
	MaxCrashes    int           // a request is given up after this many instances died or hung on it; 0 for no limit
	CrashWindow   time.Duration // an attempt that breaks this soon after its first token counts so, even if the instance lives
	Timeout       time.Duration // the limit for a whole request
	StallTimeout  time.Duration // the limit for an engine without steps, and for a wait for KV blocks
	ClientTimeout time.Duration // the limit for a client to send its request, and to accept each part of the answer
	KeepAlive     time.Duration // a stream's client gets an empty line after this much silence
	ProbeInterval time.Duration // the time between health checks; the sources are looked up half as often
	ProbeTimeout  time.Duration // the limit for the answer to a health check, counted from when it is connected

	MaxBody     int64 // the size limit in bytes for a request, an answer that is not streamed, and one event
	MaxBuffered int64 // the limit for all of those together; stream records may take half as much again
	MaxRequests int64

	MetricsFile string // if set, /metrics also has the metrics in this file

	Certificate *keyfile.TLS                // if set, the server speaks TLS
	ClientKeys  *keyfile.File[keyfile.Keys] // if set, clients need one of these keys, which is not forwarded
	EngineKey   *keyfile.File[keyfile.Keys] // if set, it replaces APIKey
	Tracer      trace.Tracer                // if set, requests have spans

	PassRoutes []Route // these reach the engines too, besides the known routes for clients

	APIKey     string // sent to engines, unless a client's key is passed on
	PrivateKey bool   // the engines' key is not sent for a client that the proxy has not authenticated
	AdminToken string // required by the admin routes
	AdminOpen  bool   // without a token, the admin routes are open
	Log        *slog.Logger

	dialer net.Dialer // tests make it fail
}

// Defaults returns the default configuration, without sources.
func Defaults() Config {
	return Config{Protocol: Mooncake, Policy: policy.Defaults(), Tokenize: Auto, Retries: 2, MaxCrashes: 3, CrashWindow: 10 * time.Second,
		Timeout: 30 * time.Minute, StallTimeout: 2 * time.Minute, ClientTimeout: 30 * time.Second, ProbeInterval: time.Second,
		RecoveryTimeout: 2 * time.Minute, KeepAlive: 10 * time.Second, ProbeTimeout: probeTimeout, MaxBody: 32 << 20, MaxBuffered: 512 << 20, MaxRequests: 4096, Log: slog.New(slog.DiscardHandler)}
}

func (c *Config) requestLimits() failover.Limits {
	return failover.Limits{Retries: c.Retries, MaxCrashes: c.MaxCrashes, CrashWindow: c.CrashWindow, Stall: c.StallTimeout,
		Silence: c.silence()}
}

// silence returns the time after which a stream without heartbeats has lost its host. Health checks take as long.
func (c *Config) silence() time.Duration { return min(3*c.ProbeTimeout, c.StallTimeout) }

// Proxy is the http.Handler that serves the clients' routes and the admin routes.
type Proxy struct {
	cfg       Config
	mux       *http.ServeMux
	transport *http.Transport
	fleet     *fleet
	metrics   *metrics
	unlisted  *metrics // count the drills, which must not cause alerts
	decisions decisionLog

	tokenChecks *tokenChecks

	requests, bodies, tokenizing *semaphore.Weighted
	buffered                     *pool
	records                      *recordPool
	stopping                     atomic.Bool

	serving           context.Context // ends with Interrupt
	interrupt, cancel context.CancelFunc
	tasks             sync.WaitGroup
}

// New returns a proxy, which begins to look for its engines. The caller must close it.
func New(cfg Config) *Proxy {
	p := &Proxy{cfg: cfg, mux: http.NewServeMux(), tokenChecks: newTokenChecks(), requests: semaphore.NewWeighted(cfg.MaxRequests),
		buffered: newPool(cfg.MaxBuffered), bodies: semaphore.NewWeighted(bodyQuota(cfg.MaxBuffered)),
		tokenizing: semaphore.NewWeighted(int64(runtime.GOMAXPROCS(0)))}
	p.transport = &http.Transport{
		DialContext:            p.cfg.dial,
		TLSHandshakeTimeout:    probeTimeout,
		MaxIdleConnsPerHost:    int(cfg.MaxRequests),
		IdleConnTimeout:        4 * time.Second, // the engines' servers close idle connections after 5 s
		MaxResponseHeaderBytes: 64 << 10,
		DisableCompression:     true,
	}
	p.metrics = newMetrics()
	p.unlisted = newMetrics()
	p.records = &recordPool{limit: cfg.MaxBuffered / 2, each: cfg.MaxBody, shares: map[*recordShare]int64{}}
	p.records.onDrop = p.metrics.addRecords(p.records).Inc
	p.fleet = newFleet(&p.cfg, p.transport, p.metrics)
	p.metrics.registry.MustRegister(instanceCollector{p.fleet}, certmetric.Of(cfg.Certificate))
	p.metrics.addUsage(p)
	p.routes()
	p.serving, p.interrupt = context.WithCancel(context.Background())
	ctx, cancel := context.WithCancel(context.Background())
	p.cancel, p.fleet.life = cancel, ctx
	if len(cfg.StoreEvents) > 0 {
		sink := &storeSink{fleet: p.fleet, pool: p.fleet.scheduler.FollowStore()}
		p.metrics.addStore(p.fleet.storeStatus)
		p.tasks.Go(func() { kvevents.FollowStore(ctx, cfg.StoreEvents, sink) })
	}
	for _, source := range cfg.Sources {
		if target, fixed := source.Source.(discover.Target); fixed { // add fixed targets synchronously, so that they keep their order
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
	timed := newTimedWriter(w, p.cfg.ClientTimeout)
	defer timed.end()
	p.mux.ServeHTTP(timed, r)
}

// Server returns an HTTP server for the proxy. Its Shutdown makes /readyz fail.
func (p *Proxy) Server() *http.Server {
	s := &http.Server{Handler: p, ReadHeaderTimeout: p.cfg.ClientTimeout, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: 64 << 10,
		ErrorLog: slog.NewLogLogger(p.cfg.Log.Handler(), slog.LevelWarn)}
	if p.cfg.Certificate != nil {
		s.TLSConfig = &tls.Config{GetCertificate: p.cfg.Certificate.Certificate}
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

// Interrupt makes all requests end with an error. Call it before closing their connections, so that no stream is cut silently.
func (p *Proxy) Interrupt() { p.interrupt() }

// Close stops the health checks, the subscriptions and the remaining requests. Call it after the server has stopped.
func (p *Proxy) Close() {
	p.interrupt()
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
