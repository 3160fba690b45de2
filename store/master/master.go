// Package master is the metadata service of the store: it knows where every object is, hands out space, and decides what is evicted and
// copied. It never touches a value. Run it with "serry master", or in a process of your own with Start.
//
// It keeps no object on disk. After a restart, or when a standby takes over, the clients that contribute memory and disks report what
// they hold.
package master

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/redact"
	"github.com/serry-project/serry/internal/cluster/etcdclient"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/protocol"
)

// Master is a running master. It is safe for concurrent use.
type Master struct {
	cfg      Config
	channel  peernet.ChannelConfig // without the leader's streams
	endpoint *peernet.Endpoint
	etcd     *etcdclient.Client // etcd and election are nil unless Config.Etcd is set
	election *journal.Election
	leader   atomic.Pointer[leader]

	cancel    context.CancelFunc
	running   sync.WaitGroup
	closeOnce sync.Once
}

// Start starts a master, and returns once it listens. With Config.Etcd it is a standby until it is elected. ctx bounds only the call.
func Start(ctx context.Context, cfg Config) (*Master, error) {
	cfg, err := cfg.resolve()
	if err != nil {
		return nil, fmt.Errorf("master: %w", err)
	}
	m := &Master{cfg: cfg, cancel: func() {}}
	if err := m.start(ctx); err != nil {
		_ = m.Close()
		return nil, fmt.Errorf("master: %w", err)
	}
	return m, nil
}

func (m *Master) start(ctx context.Context) (err error) {
	cfg := &m.cfg
	secret, err := keyfile.OpenEncrypting(cfg.Secret, cfg.TLS != nil, cfg.Log)
	if err != nil {
		return fmt.Errorf("%w: %w", protocol.ErrInvalid, err)
	}
	m.channel = protocol.Channel(secret, cfg.TLS)
	listen := peernet.Config{Listen: []string{cfg.Listen}, SocketDir: knob.SocketDir.Value(), Log: cfg.Log}
	listen.Awaited = &m.channel
	if cfg.Etcd != "" {
		if listen.Via, err = m.openElection(ctx); err != nil {
			return fmt.Errorf("etcd %s: %w", redact.URL(cfg.Etcd), err)
		}
	}
	if m.endpoint, err = peernet.Open(ctx, listen); err != nil {
		return err
	}
	m.endpoint.WarnIfOpen(&m.channel, cfg.Log, "the store's master", "read, change and remove all objects")
	if m.election != nil {
		ctx, m.cancel = context.WithCancel(context.Background())
		m.running.Go(func() {
			defer bug.Caught()
			m.campaign(ctx)
		})
		return nil
	}
	j := journal.None()
	if cfg.Dir != "" {
		if j, err = journal.OpenDir(cfg.Dir); err != nil {
			return err
		}
	}
	return m.lead(ctx, j)
}

func (m *Master) openElection(ctx context.Context) (server string, err error) {
	if m.etcd, err = etcdclient.Open(m.cfg.Etcd); err != nil {
		return "", fmt.Errorf("%w: %w", protocol.ErrInvalid, err)
	}
	m.election = journal.NewElection(m.etcd, m.cfg.Cluster)
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if _, err := m.election.Leader(ctx); err != nil && !errors.Is(err, journal.ErrNoLeader) {
		return "", err
	}
	return m.etcd.Config().Members[0], nil
}

// lead makes the master the leader of the pool that j stores. If that fails, it closes j.
func (m *Master) lead(ctx context.Context, j journal.Journal) error {
	l, err := newLeader(ctx, &m.cfg, m.endpoint, m.channel, j)
	if err != nil {
		_ = j.Close()
		return err
	}
	m.leader.Store(l)
	m.cfg.Log.Info("the store's master leads", "address", m.Addr(), "pool", l.overview().ID)
	return nil
}

func (m *Master) campaign(ctx context.Context) {
	var last string
	for ctx.Err() == nil {
		j, err := m.election.Campaign(ctx, m.Addr(), m.cfg.Log)
		if j != nil {
			err = m.lead(ctx, j)
		}
		if j != nil && err == nil {
			select {
			case <-j.Lost():
				m.cfg.Log.Warn("the store's master has lost its lease in etcd, and is a standby now", "address", m.Addr())
				_ = m.leader.Swap(nil).close()
			case <-ctx.Done():
			}
		}
		if err == nil || ctx.Err() != nil {
			continue
		}
		if err.Error() != last {
			last = err.Error()
			m.cfg.Log.Warn("the store's master cannot stand for election", "reason", err)
		}
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
		}
	}
}

func (m *Master) leading() (*leader, error) {
	if l := m.leader.Load(); l != nil {
		return l, nil
	}
	return nil, fmt.Errorf("%w: this one is a standby, or was closed", protocol.ErrUnavailable)
}

// Addr returns the "host:port" for store.Config.Master.
func (m *Master) Addr() string { return m.endpoint.Address().TCP[0] }

// Close stops the master. Its clients wait for the next one. It is idempotent.
func (m *Master) Close() (err error) {
	m.closeOnce.Do(func() {
		m.cancel()
		m.running.Wait()
		if l := m.leader.Swap(nil); l != nil {
			err = l.close()
		}
		if m.endpoint != nil {
			err = cmp.Or(err, m.endpoint.Close())
		}
		if m.etcd != nil {
			m.etcd.Close()
		}
	})
	return err
}
