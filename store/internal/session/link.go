package session

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/cluster/etcdclient"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/internal/mover"
	"github.com/serry-project/serry/store/internal/protocol"
)

const (
	retryTime    = 50 * time.Millisecond // the pause between attempts to connect; grows tenfold after repeated failures
	connectTime  = 3 * time.Second       // the timeout of one attempt
	leaderPeriod = 500 * time.Millisecond
)

var errClosed = fmt.Errorf("%w: the client was closed", protocol.ErrUnavailable)

// Config describes a client.
type Config struct {
	Locator      *Locator
	Channel      *peernet.Channel
	Home         *mover.Home
	Tenant, Name string
	Log          *slog.Logger
}

// Link keeps a client connected to the master: it opens a new session whenever the last one has ended. It is safe for concurrent use.
type Link struct {
	cfg     Config
	ctx     context.Context
	cancel  context.CancelFunc
	done    chan struct{}
	current atomic.Pointer[Session]
	heard   atomic.Int64 // host.Nanotime of the master's last answer to a hello or a heartbeat

	mu      sync.Mutex
	changed chan struct{} // closed after each attempt to connect
	problem error         // the error of the last attempt
}

// Start begins to connect.
func Start(cfg Config) *Link {
	l := &Link{cfg: cfg, done: make(chan struct{}), changed: make(chan struct{})}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	go l.run()
	return l
}

func (l *Link) run() {
	defer bug.Caught()
	defer close(l.done)
	for failures, lost := 0, false; ; failures++ {
		s, err := l.connect()
		if lost && errors.Is(err, protocol.ErrVersion) && !errors.Is(l.problem, protocol.ErrVersion) { // only this goroutine sets problem
			l.cfg.Log.Error("cannot connect to the store's master", "reason", err)
		}
		l.mu.Lock()
		l.current.Store(s)
		l.problem = err
		close(l.changed)
		l.changed = make(chan struct{})
		l.mu.Unlock()
		if err == nil {
			if lost {
				l.cfg.Log.Warn("connected to the store's master again", "master", s.leader.Address)
			}
			failures, lost, err = 0, true, s.run(l.ctx)
			if l.ctx.Err() == nil {
				l.cfg.Log.Warn("lost the store's master; reconnecting", "master", s.leader.Address, "reason", err)
			}
		}
		if !pause(l.ctx, retryTime*time.Duration(min(1+failures/20, 10))) {
			return
		}
	}
}

func (l *Link) connect() (*Session, error) {
	ctx, cancel := context.WithTimeout(l.ctx, connectTime)
	defer cancel()
	leader, err := l.cfg.Locator.find(ctx)
	if err != nil {
		return nil, err
	}
	peer, err := l.cfg.Channel.Connect(ctx, leader.Address)
	if err != nil {
		return nil, err
	}
	s := newSession(&l.cfg, leader, peer, &l.heard)
	if err := s.hello(ctx); err != nil {
		s.close(err)
		return nil, err
	}
	return s, nil
}

// permanent reports whether an error in connecting would recur on every retry.
func permanent(err error) bool {
	var refusal *peernet.Refusal
	return errors.Is(err, protocol.ErrVersion) || errors.Is(err, protocol.ErrInvalid) || errors.Is(err, peernet.ErrProtocol) ||
		errors.Is(err, peernet.ErrSecret) || etcdclient.LoginFailed(err) || errors.As(err, &refusal) && refusal.Reason == peernet.Mismatch
}

// Session returns the current session, and waits for one until the deadline.
func (l *Link) Session(ctx context.Context, deadline time.Time) (*Session, error) {
	if s := l.current.Load(); s != nil && s.ctx.Err() == nil {
		return s, nil
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for waited := false; ; waited = true {
		l.mu.Lock()
		s, problem, changed := l.current.Load(), l.problem, l.changed
		l.mu.Unlock()
		switch {
		case l.ctx.Err() != nil:
			return nil, errClosed
		case s != nil && s.ctx.Err() == nil:
			return s, nil
		case waited && errors.Is(problem, peernet.ErrProtocol):
			return nil, fmt.Errorf("%w: %w; a master of Mooncake itself cannot serve serry's clients", protocol.ErrVersion, problem)
		case waited && permanent(problem), ctx.Err() != nil:
			return nil, l.cfg.Locator.unavailable(ctx, problem)
		}
		select {
		case <-changed:
		case <-ctx.Done():
		case <-l.ctx.Done():
		}
	}
}

// Connected reports whether there is a session whose leases are still valid.
func (l *Link) Connected() bool {
	s := l.current.Load()
	return s != nil && s.ctx.Err() == nil && s.Valid()
}

// Silence returns the time since a master last answered a heartbeat.
func (l *Link) Silence() time.Duration { return time.Duration(host.Nanotime() - l.heard.Load()) }

// Close ends the session and its calls.
func (l *Link) Close() {
	l.cancel()
	<-l.done
}
