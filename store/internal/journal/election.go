package journal

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/cluster/etcdclient"
)

const (
	leaseSeconds  = 5
	requestTime   = 3 * time.Second
	standbyPeriod = 100 * time.Millisecond // how often a standby checks the leader's key
)

// ErrNoLeader means that etcd is reachable, but no master leads the cluster.
var ErrNoLeader = errors.New("no master leads the cluster")

// Election is a cluster's keys in etcd. They are under PREFIX/store/CLUSTER/, and the default prefix is serry:
//
//	leader     the leader's address, under a lease
//	records/   the journal
//	sequence   the number of the leader's last write
//	compacted  empty; its revision is the one up to which the history is compacted next
type Election struct {
	client                               *etcdclient.Client
	cluster                              string
	leader, records, sequence, compacted string
}

// NewElection returns the election of a cluster. The caller closes the client.
func NewElection(client *etcdclient.Client, cluster string) *Election {
	prefix := cmp.Or(client.Config().Prefix, "serry") + "/store/" + url.PathEscape(cluster) + "/"
	return &Election{client, cluster, prefix + "leader", prefix + "records/", prefix + "sequence", prefix + "compacted"}
}

// Cluster returns the name of the cluster.
func (e *Election) Cluster() string { return e.cluster }

// Leader identifies a term of leadership. The address alone does not: etcd names a dead leader until its lease
// ends, and meanwhile the master of another pool can get that address.
type Leader struct {
	Address string
	Lease   int64 // 0 without etcd
}

// Leader returns the master that leads.
func (e *Election) Leader(ctx context.Context) (Leader, error) {
	r, err := e.client.Get(ctx, e.leader)
	if err != nil {
		return Leader{}, fmt.Errorf("cannot ask etcd for the leader: %w", err)
	}
	if len(r.Kvs) == 0 {
		return Leader{}, fmt.Errorf("%w %q; start one with the same etcd and cluster", ErrNoLeader, e.cluster)
	}
	return Leader{string(r.Kvs[0].Value), r.Kvs[0].Lease}, nil
}

// Used reports whether a master leads the cluster or has left records of it.
func (e *Election) Used(ctx context.Context) (bool, error) {
	r, err := e.client.Get(ctx, e.leader, clientv3.WithRange(clientv3.GetPrefixRangeEnd(e.records)), clientv3.WithCountOnly())
	if err != nil {
		return false, fmt.Errorf("cannot ask etcd for the leader: %w", err)
	}
	return r.Count > 0, nil
}

// Campaign tries to make the master at address the leader, and returns its journal if it wins. If another master leads, Campaign waits
// briefly and returns nil.
func (e *Election) Campaign(ctx context.Context, address string, log *slog.Logger) (Journal, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTime)
	defer cancel()
	if _, err := e.Leader(ctx); err == nil {
		select {
		case <-time.After(standbyPeriod):
		case <-ctx.Done():
		}
		return nil, nil
	} else if !errors.Is(err, ErrNoLeader) {
		return nil, err
	}
	asked := host.Nanotime()
	lease, err := e.client.Grant(ctx, leaseSeconds)
	if err != nil {
		return nil, err
	}
	revision, err := etcdclient.Do(ctx, e.client, func(ctx context.Context, etcd *clientv3.Client) (int64, error) {
		r, err := etcd.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(e.leader), "=", 0)).
			Then(clientv3.OpPut(e.leader, address, clientv3.WithLease(lease.ID)), clientv3.OpPut(e.sequence, sequenceText(1))).
			Else(clientv3.OpGet(e.leader)).Commit()
		if err != nil {
			return 0, err
		}
		if r.Succeeded {
			return r.Header.Revision, nil
		}
		if kv := r.Responses[0].GetResponseRange().Kvs[0]; clientv3.LeaseID(kv.Lease) == lease.ID { // an earlier try of this request has won
			return kv.CreateRevision, nil
		}
		return 0, nil
	})
	if revision == 0 {
		e.revoke(lease.ID)
		return nil, err
	}
	return startTerm(e, lease, asked, revision, log), nil
}

// revoke ends a lease, and with it the leader's key. If it fails, the lease expires.
func (e *Election) revoke(lease clientv3.LeaseID) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_, _ = etcdclient.Do(ctx, e.client, func(ctx context.Context, etcd *clientv3.Client) (*clientv3.LeaseRevokeResponse, error) {
		return etcd.Revoke(ctx, lease)
	})
}
