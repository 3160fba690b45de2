package session

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/mover"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/rpc"
)

const (
	// releaseDelay is how long a released hold waits for another request to carry it to the master, before a heartbeat does.
	releaseDelay = 10 * time.Millisecond
	goodbyeTime  = 200 * time.Millisecond
)

// Session is a client's registration with one master process. Its leases and puts end with it. It is safe for concurrent use.
type Session struct {
	cfg    *Config
	leader journal.Leader
	peer   *peernet.Peer
	id     uint64
	ttl    time.Duration
	evicts bool
	minor  atomic.Uint32 // the master's protocol.Minor
	ctx    context.Context
	cancel context.CancelCauseFunc

	heartbeatCall *Call         // the connection that opened the session, and carries its heartbeats
	validUntil    atomic.Int64  // the host.Nanotime until which the master is certain to keep the leases
	heard         *atomic.Int64 // points to Link.heard
	holds         holds
	calls         callPool
	avoided       avoided

	mu      sync.RWMutex
	targets map[uint32]*mover.Target // nil after close
}

func newSession(cfg *Config, leader journal.Leader, peer *peernet.Peer, heard *atomic.Int64) *Session {
	s := &Session{cfg: cfg, leader: leader, peer: peer, heard: heard, targets: map[uint32]*mover.Target{}}
	s.ctx, s.cancel = context.WithCancelCause(context.Background())
	s.holds.init()
	return s
}

func (s *Session) hello(ctx context.Context) (err error) {
	deadline, _ := ctx.Deadline()
	if s.heartbeatCall, err = s.NewCall(ctx, deadline); err != nil {
		return err
	}
	s.heartbeatCall.noPoll = true
	sent := host.Nanotime()
	a, err := s.heartbeatCall.query(protocol.Hello, &protocol.Query{Tenant: s.cfg.Tenant, Name: s.cfg.Name})
	s.id, s.ttl, s.evicts = a.Session, a.TTL, !a.NoEviction
	s.validUntil.Store(sent + int64(s.ttl))
	if err == nil {
		s.heard.Store(host.Nanotime())
	}
	return err
}

// run sends heartbeats until the session or ctx ends, and then closes the session.
func (s *Session) run(ctx context.Context) (err error) {
	var watcher sync.WaitGroup
	defer watcher.Wait()
	defer func() {
		s.close(err)
		err = context.Cause(s.ctx)
	}()
	watcher.Go(func() {
		defer bug.Caught()
		s.watch(ctx)
	})
	ticker := time.NewTicker(min(s.ttl/10, time.Second))
	defer ticker.Stop()
	delay := time.NewTimer(releaseDelay) // reused, because gets arm it again and again
	defer delay.Stop()
	for err == nil {
		select {
		case <-ticker.C:
		case <-s.holds.released:
			delay.Reset(releaseDelay)
			select {
			case <-delay.C:
			case <-s.ctx.Done():
			}
			if !s.holds.unreported() {
				continue
			}
		case <-s.ctx.Done():
			return nil
		case <-ctx.Done():
			s.validUntil.Store(0)
			s.holds.abandon()
			_ = s.heartbeat()
			return errClosed
		}
		err = s.heartbeat()
	}
	return err
}

func (s *Session) heartbeat() error {
	sent := host.Nanotime()
	// A master that was only suspended keeps its sessions, so wait for it longer than the TTL.
	s.heartbeatCall.start(context.Background(), time.Now().Add(3*s.ttl))
	open := s.holds.encode(&s.heartbeatCall.Out)
	err := s.heartbeatCall.Do(protocol.Heartbeat)
	if err == nil && open {
		s.validUntil.Store(sent + int64(s.ttl))
		s.heard.Store(host.Nanotime())
	}
	return err
}

// watch ends the session when its master has exited or another master leads, or goodbyeTime after ctx has ended.
func (s *Session) watch(ctx context.Context) {
	var tick <-chan time.Time
	if s.cfg.Locator.etcd != nil {
		ticker := time.NewTicker(leaderPeriod)
		defer ticker.Stop()
		tick = ticker.C
	}
	for s.ctx.Err() == nil {
		select {
		case <-s.ctx.Done():
		case <-s.peer.Done():
			s.end(s.peer.Err())
		case <-ctx.Done():
			pause(s.ctx, goodbyeTime)
			s.end(errClosed)
		case <-tick:
			if silence := time.Duration(host.Nanotime()-s.validUntil.Load()) + s.ttl; silence > min(s.ttl/5, 2*time.Second) {
				s.checkLeader(ctx)
			}
		}
	}
}

func (s *Session) checkLeader(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, leaderPeriod)
	defer cancel()
	if leader, err := s.cfg.Locator.find(ctx); err == nil && leader != s.leader {
		s.end(fmt.Errorf("the master at %s leads now", leader.Address))
	}
}

// end makes the session's calls fail.
func (s *Session) end(why error) {
	s.cancel(why)
	s.calls.close()
}

func (s *Session) close(why error) {
	s.end(why)
	if s.heartbeatCall != nil {
		s.heartbeatCall.Close()
	}
	_ = s.peer.Close()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, t := range s.targets {
		t.Close()
	}
	s.targets = nil
}

// Context returns a context that ends with the session.
func (s *Session) Context() context.Context { return s.ctx }

// TTL returns how long the master keeps the session of a client that is silent.
func (s *Session) TTL() time.Duration { return s.ttl }

// Evicts reports whether the master's policy allows evictions.
func (s *Session) Evicts() bool { return s.evicts }

// Supports reports whether the master knows an addition to the protocol.
func (s *Session) Supports(m protocol.Minor) bool { return s.minor.Load() >= uint32(m) }

// Valid reports whether the master is certain to have kept the session's leases until now.
func (s *Session) Valid() bool { return host.Nanotime() < s.validUntil.Load() }

// Open opens one more connection to the master.
func (s *Session) Open(ctx context.Context, kind peernet.Kind) (*rpc.Conn, error) {
	stream, err := s.peer.OpenStream(ctx, kind)
	if err != nil {
		return nil, fmt.Errorf("%w at %s: %w", protocol.ErrUnavailable, s.leader.Address, err)
	}
	conn := rpc.NewConn(stream.Conn)
	if err := s.checkMaster(stream); err != nil {
		_ = conn.Close()
		return nil, err
	}
	s.minor.Store(uint32(protocol.MinorOf(stream)))
	accept := conn.AcceptMailboxes
	if kind == protocol.StreamOwner {
		accept = conn.AcceptMirror
	}
	if err := accept(stream); err != nil {
		conn.Free()
		return nil, fmt.Errorf("%w at %s: %w", protocol.ErrUnavailable, s.leader.Address, err)
	}
	return conn, nil
}

// checkMaster returns an error unless a stream leads to the master that the locator has found, and that master
// speaks this version.
func (s *Session) checkMaster(stream *peernet.Stream) error {
	if s.leader.Lease != 0 && !protocol.LeadsUnder(stream, s.leader.Lease) {
		return fmt.Errorf("etcd names %s as the leader, but another master runs there; "+
			"a standby takes over when the leader's lease has ended", s.leader.Address)
	}
	return protocol.CheckVersion(stream)
}

// Target returns the segment that a Location's number refers to. It asks the master the first time, and caches the answer.
func (s *Session) Target(ctx context.Context, deadline time.Time, number uint32) (*mover.Target, error) {
	s.mu.RLock()
	t := s.targets[number]
	s.mu.RUnlock()
	if t != nil {
		return t, nil
	}
	a, err := s.Query(ctx, deadline, protocol.Describe, protocol.Query{Segment: number})
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.targets == nil {
		return nil, fmt.Errorf("%w: %w", protocol.ErrUnavailable, protocol.ErrExpired)
	}
	t = s.targets[number]
	if t == nil {
		if t, err = s.cfg.Home.NewTarget(number, a.Segment, s.responsive); err == nil {
			s.targets[number] = t
		}
	}
	return t, err
}

// responsive reports whether the master says that the owner of a segment answers it.
func (s *Session) responsive(ctx context.Context, number uint32) bool {
	deadline, _ := ctx.Deadline()
	a, err := s.Query(ctx, deadline, protocol.Describe, protocol.Query{Segment: number})
	return err == nil && a.Responsive
}

// Query makes a call that takes a protocol.Query, and resumes it for as long as the master reports that it is still running.
func (s *Session) Query(ctx context.Context, deadline time.Time, method protocol.Method, q protocol.Query) (protocol.Answer, error) {
	call, err := s.NewCall(ctx, deadline)
	if err != nil {
		return protocol.Answer{}, err
	}
	defer call.Close()
	a, err := call.query(method, &q)
	for q.Resume = true; err == nil && a.Running; {
		call.start(ctx, time.Now().Add(q.Patience))
		a, err = call.query(method, &q)
		if method == protocol.RemoveMatching && Repeatable(err) {
			err = fmt.Errorf("%w; %w", err, protocol.ErrUncertain)
		}
	}
	return a, err
}

// Repeatable reports whether a call can be retried safely: it failed because no master was available, and has changed nothing.
func Repeatable(err error) bool {
	return errors.Is(err, protocol.ErrUnavailable) && !errors.Is(err, protocol.ErrUncertain) && !errors.Is(err, protocol.ErrStale)
}
