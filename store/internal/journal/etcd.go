package journal

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/bug"
	"github.com/serry-project/serry/internal/metadata"
)

const (
	leaseSeconds = 5
	renewPeriod  = 500 * time.Millisecond
	requestTime  = 3 * time.Second
	loadPage     = 256 // records
	maxTxnOps    = 100 // etcd allows 128 by default
)

var errDeposed = errors.New("another master leads")

// Election is a cluster's keys in etcd: serry/store/CLUSTER/leader has the leader's address under a lease, and the records are under
// serry/store/CLUSTER/records/.
type Election struct {
	client          *clientv3.Client
	leader, records string
}

// NewElection takes an etcd:// URL. It does not connect.
func NewElection(etcd, cluster string) (*Election, error) {
	client, err := metadata.EtcdClient(etcd)
	if err != nil {
		return nil, err
	}
	prefix := "serry/store/" + url.PathEscape(cluster)
	return &Election{client: client, leader: prefix + "/leader", records: prefix + "/records/"}, nil
}

// Server returns the "host:port" of the first member of the etcd.
func (e *Election) Server() string {
	_, address, _ := strings.Cut(e.client.Endpoints()[0], "://")
	return address
}

// ErrNoLeader says that etcd answers, and no master leads.
var ErrNoLeader = errors.New("no master leads the cluster; start one with the same etcd and cluster")

// Leader returns the address of the master that leads.
func (e *Election) Leader(ctx context.Context) (string, error) {
	r, err := e.client.Get(ctx, e.leader)
	if err != nil {
		return "", fmt.Errorf("etcd does not answer: %w", err)
	}
	if len(r.Kvs) == 0 {
		return "", ErrNoLeader
	}
	return string(r.Kvs[0].Value), nil
}

// Close ends the connection.
func (e *Election) Close() { _ = e.client.Close() }

// Campaign makes the master at an address the leader if there is none. Otherwise it waits briefly for that to change, and returns nil.
func (e *Election) Campaign(ctx context.Context, address string) (Journal, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTime)
	defer cancel()
	current, err := e.client.Get(ctx, e.leader)
	if err != nil {
		return nil, err
	}
	if len(current.Kvs) > 0 {
		<-e.client.Watch(ctx, e.leader, clientv3.WithRev(current.Header.Revision+1))
		return nil, nil
	}
	asked := host.Nanotime()
	lease, err := e.client.Grant(ctx, leaseSeconds)
	if err != nil {
		return nil, err
	}
	won, err := e.client.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(e.leader), "=", 0)).
		Then(clientv3.OpPut(e.leader, address, clientv3.WithLease(lease.ID))).Commit()
	if err != nil || !won.Succeeded {
		_, _ = e.client.Revoke(ctx, lease.ID)
		return nil, err
	}
	t := &term{Election: e, lease: lease.ID, revision: won.Header.Revision, lost: make(chan struct{})}
	t.extend(asked, lease.TTL)
	var renewing context.Context
	renewing, t.stop = context.WithCancel(context.Background())
	go t.renew(renewing)
	return t, nil
}

// term is the journal of an elected master. Its writes succeed only while its key exists.
type term struct {
	*Election
	lease      clientv3.LeaseID
	revision   int64
	validUntil atomic.Int64 // host.Nanotime
	lost       chan struct{}
	stop       context.CancelFunc
}

// extend leaves a tenth of the lease for the difference between clocks.
func (t *term) extend(asked, seconds int64) {
	t.validUntil.Store(asked + seconds*int64(time.Second)/10*9)
}

func (t *term) renew(ctx context.Context) {
	defer bug.Caught()
	defer close(t.lost)
	defer t.validUntil.Store(0)
	ticker := time.NewTicker(renewPeriod)
	defer ticker.Stop()
	for t.Valid() {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
		asked := host.Nanotime()
		request, cancel := context.WithTimeout(ctx, 2*renewPeriod)
		r, err := t.client.KeepAliveOnce(request, t.lease)
		if cancel(); err == nil {
			t.extend(asked, r.TTL)
		} else if errors.Is(err, rpctypes.ErrLeaseNotFound) {
			return
		}
	}
}

func (t *term) Valid() bool           { return host.Nanotime() < t.validUntil.Load() }
func (t *term) Lost() <-chan struct{} { return t.lost }

func (t *term) Load(ctx context.Context) (map[string][]byte, error) {
	records := map[string][]byte{}
	for from := t.records; ; {
		request, cancel := context.WithTimeout(ctx, 10*requestTime)
		r, err := t.client.Get(request, from, clientv3.WithRange(clientv3.GetPrefixRangeEnd(t.records)), clientv3.WithLimit(loadPage))
		if cancel(); err != nil {
			return nil, fmt.Errorf("cannot read the pool's state from etcd: %w", err)
		}
		for _, kv := range r.Kvs {
			records[string(kv.Key[len(t.records):])], from = kv.Value, string(kv.Key)+"\x00"
		}
		if !r.More {
			return records, nil
		}
	}
}

func (t *term) Apply(ctx context.Context, changes []Change) error {
	for len(changes) > 0 {
		var ops []clientv3.Op
		names := map[string]bool{} // a transaction may change a key only once
		for bytes := 0; len(changes) > 0 && len(ops) < maxTxnOps && bytes < MaxValue && !names[changes[0].Name]; changes = changes[1:] {
			c := changes[0]
			op := clientv3.OpPut(t.records+c.Name, string(c.Value))
			if c.Value == nil {
				op = clientv3.OpDelete(t.records + c.Name)
			}
			ops, bytes, names[c.Name] = append(ops, op), bytes+len(c.Name)+len(c.Value), true
		}
		request, cancel := context.WithTimeout(ctx, requestTime)
		r, err := t.client.Txn(request).If(clientv3.Compare(clientv3.CreateRevision(t.leader), "=", t.revision)).Then(ops...).Commit()
		if cancel(); err == nil && !r.Succeeded {
			err = errDeposed
		}
		if err != nil {
			// A write that timed out may still be applied after later ones, so this master makes no more.
			t.stop()
			<-t.lost
			return fmt.Errorf("cannot write the pool's state to etcd: %w", err)
		}
	}
	return nil
}

// Close lets a standby take over at once.
func (t *term) Close() error {
	t.stop()
	<-t.lost
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_, _ = t.client.Revoke(ctx, t.lease) // otherwise it expires
	return nil
}
