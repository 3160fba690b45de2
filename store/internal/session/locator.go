// Package session keeps a client connected to the leading master. It finds that master, renews the client's leases, and carries its calls.
package session

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/localaddr"
	"github.com/serry-project/serry/internal/base/redact"
	"github.com/serry-project/serry/internal/cluster/etcdclient"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/setting"
)

// Locator finds the address of the master.
type Locator struct {
	name    string // the master's address or URL for messages, with secrets removed
	address string

	etcd       *etcdclient.Client // nil with a fixed address
	candidates []*journal.Election
	election   atomic.Pointer[journal.Election] // the candidate that the client has chosen; nil until one is found in use
}

// NewLocator returns a locator for master, which is "host:port" or the URL of an etcd. If fallback is set, the client joins that cluster
// when etcd has no records of cluster. NewLocator does not connect.
func NewLocator(master, cluster, fallback string) (*Locator, error) {
	l := &Locator{name: redact.URL(master)}
	if strings.Contains(master, "://") {
		var err error
		if l.etcd, err = etcdclient.Open(master); err != nil {
			return nil, fmt.Errorf("%w: cannot use %q as the etcd of the masters: %w", protocol.ErrInvalid, l.name, err)
		}
		l.candidates = []*journal.Election{journal.NewElection(l.etcd, cluster)}
		if fallback == "" || fallback == cluster {
			l.election.Store(l.candidates[0])
		} else {
			l.candidates = append(l.candidates, journal.NewElection(l.etcd, fallback))
		}
		return l, nil
	}
	l.address = setting.WithPort(master)
	host, port, err := net.SplitHostPort(l.address)
	if n, bad := strconv.ParseUint(port, 10, 16); err != nil || bad != nil || n == 0 || strings.ContainsAny(host, " /@") {
		return nil, fmt.Errorf("%w: the master is %q; want host:port or etcd://host:2379", protocol.ErrInvalid, l.name)
	}
	if host == "" || host == "0.0.0.0" {
		l.address = net.JoinHostPort("127.0.0.1", port)
	}
	return l, nil
}

func (l *Locator) find(ctx context.Context) (journal.Leader, error) {
	if l.etcd == nil {
		return journal.Leader{Address: l.address}, nil
	}
	for i := 0; l.election.Load() == nil; i++ {
		if i == len(l.candidates) {
			return journal.Leader{}, fmt.Errorf("%w %q or %q; start one with the same etcd, or name its cluster",
				journal.ErrNoLeader, l.candidates[0].Cluster(), l.candidates[1].Cluster())
		}
		if used, err := l.candidates[i].Used(ctx); err != nil {
			return journal.Leader{}, err
		} else if used {
			l.election.CompareAndSwap(nil, l.candidates[i])
		}
	}
	return l.election.Load().Leader(ctx)
}

// Cluster returns the cluster that the client has joined through etcd, or "".
func (l *Locator) Cluster() string {
	if e := l.election.Load(); e != nil {
		return e.Cluster()
	}
	return ""
}

// Listen returns the addresses on which a client should listen. If the first address has no host, it gets the local address at which the
// master's other clients can reach this one. Listen waits for the master until the deadline.
func (l *Locator) Listen(ctx context.Context, deadline time.Time, listen []string, channel peernet.ChannelConfig) ([]string, error) {
	switch {
	case len(listen) == 0 && knob.SocketIfname.Value() != "":
		return nil, nil
	case len(listen) == 0:
		listen = []string{":0"}
	case !strings.HasPrefix(listen[0], ":") || strings.HasPrefix(listen[0], "::"):
		return listen, nil
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	var problem error
	for {
		host, err := l.localHost(ctx, channel)
		if err == nil {
			return append([]string{net.JoinHostPort(host, listen[0][1:])}, listen[1:]...), nil
		}
		if problem == nil || ctx.Err() == nil {
			problem = err
		}
		if etcdclient.LoginFailed(err) || !pause(ctx, retryTime) {
			return nil, l.unavailable(ctx, problem)
		}
	}
}

func (l *Locator) localHost(ctx context.Context, channel peernet.ChannelConfig) (string, error) {
	leader, err := l.find(ctx)
	if err != nil {
		return "", err
	}
	local, err := localaddr.To(leader.Address)
	if err != nil || !local.IsLoopback() {
		return local.String(), err
	}
	// A master on this host may have clients on others, if it listens beyond loopback.
	conn, err := peernet.Dial(ctx, "tcp", leader.Address)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	if s, err := peernet.OpenGuestStream(ctx, conn, channel, protocol.StreamCalls, [16]byte{}); err == nil && len(s.Peer.TCP) > 0 {
		if public, err := localaddr.To(s.Peer.TCP[0]); err == nil {
			local = public
		}
	}
	return local.String(), nil
}

func (l *Locator) unavailable(ctx context.Context, problem error) error {
	switch {
	case errors.Is(ctx.Err(), context.Canceled):
		return fmt.Errorf("%w while waiting for the master at %s", ctx.Err(), l.name)
	case problem == nil:
		problem = errors.New("it does not answer")
	case errors.Is(problem, peernet.ErrAbsent) && errors.As(problem, new(*peernet.Refusal)):
		problem = errors.New("the serry process there is a standby, or no master; for masters that elect a leader, give their etcd://host:2379")
	case errors.Is(problem, peernet.ErrAbsent) && l.etcd == nil:
		problem = fmt.Errorf("%w; start it with: serry master --listen %s", problem, l.name)
	}
	return fmt.Errorf("%w at %s: %w", protocol.ErrUnavailable, l.name, problem)
}

func (l *Locator) String() string { return l.name }

// Close ends the connection to etcd.
func (l *Locator) Close() {
	if l.etcd != nil {
		l.etcd.Close()
	}
}

// pause sleeps for d. It returns false if ctx ends first.
func pause(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return true
	case <-ctx.Done():
		return false
	}
}
