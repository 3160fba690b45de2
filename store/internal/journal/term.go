package journal

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/cluster/etcdclient"
)

const (
	renewPeriod = 500 * time.Millisecond
	loadPage    = 256 // the number of records that Load reads per request
	maxTxnOps   = 100 // etcd allows 128 by default
)

var errDeposed = errors.New("another master leads, or etcd has lost earlier writes")

// term is the journal of an elected master, stored in etcd. Its writes succeed only while the leader's key that it created exists.
type term struct {
	*Election
	lease      clientv3.LeaseID
	revision   int64        // the etcd revision that created the leader's key
	validUntil atomic.Int64 // the host.Nanotime until which the lease is certain to last
	lost       chan struct{}
	stop       context.CancelFunc
	running    sync.WaitGroup
	compactor  compactor

	sent, confirmed uint64 // the numbers of the last transaction sent and confirmed; the election is number 1
	applied         int    // after a failed Apply, how many of its changes were applied
}

// startTerm starts a term, and renews its lease in the background. asked is the host.Nanotime at which the lease was requested.
func startTerm(e *Election, lease *clientv3.LeaseGrantResponse, asked, revision int64, log *slog.Logger) *term {
	t := &term{Election: e, lease: lease.ID, revision: revision, sent: 1, confirmed: 1, lost: make(chan struct{})}
	t.compactor.client, t.compactor.key, t.compactor.log = e.client, e.compacted, log
	t.extend(asked, lease.TTL)
	var ctx context.Context
	ctx, t.stop = context.WithCancel(context.Background())
	for _, loop := range []func(context.Context){t.renew, t.compactor.run} {
		t.running.Go(func() {
			defer bug.Caught()
			loop(ctx)
		})
	}
	return t
}

// extend moves validUntil after the lease was granted or renewed. It leaves a tenth of the lease as a margin for clock drift.
func (t *term) extend(asked, seconds int64) {
	t.validUntil.Store(asked + seconds*int64(time.Second)/10*9)
}

func (t *term) renew(ctx context.Context) {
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
		seconds, err := etcdclient.Do(request, t.client, t.keepAlive)
		cancel()
		if err == nil {
			t.extend(asked, seconds)
		} else if errors.Is(err, rpctypes.ErrLeaseNotFound) {
			return
		}
	}
}

// keepAlive renews the lease. It reads the leader's key first, which needs a quorum. A renewal alone does not, so an etcd member that has
// just been cut off could still confirm it.
func (t *term) keepAlive(ctx context.Context, etcd *clientv3.Client) (seconds int64, err error) {
	r, err := etcd.Get(ctx, t.leader)
	if err != nil {
		return 0, err
	}
	if len(r.Kvs) == 0 || r.Kvs[0].CreateRevision != t.revision {
		return 0, rpctypes.ErrLeaseNotFound
	}
	return etcdclient.KeepAlive(ctx, etcd, t.lease)
}

func (t *term) Valid() bool           { return host.Nanotime() < t.validUntil.Load() }
func (t *term) Lost() <-chan struct{} { return t.lost }
func (t *term) Lease() int64          { return int64(t.lease) }

func (t *term) Load(ctx context.Context) (map[string][]byte, error) {
	records := map[string][]byte{}
	for from := t.records; ; {
		request, cancel := context.WithTimeout(ctx, 10*requestTime)
		r, err := t.client.Get(request, from, clientv3.WithRange(clientv3.GetPrefixRangeEnd(t.records)), clientv3.WithLimit(loadPage))
		cancel()
		if err != nil {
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

// Apply resumes where a failed call stopped. Repeating that call's earlier transactions would bring back records that later ones have
// deleted.
func (t *term) Apply(ctx context.Context, changes []Change) error {
	for t.applied < len(changes) {
		ops, bytes := t.transaction(changes[t.applied:])
		if err := t.commit(ctx, ops); err != nil {
			return fmt.Errorf("cannot write the pool's state to etcd: %w", err)
		}
		t.applied += len(ops)
		t.compactor.note(bytes + (len(ops)+1)*revisionBytes)
	}
	t.applied = 0
	return nil
}

// transaction returns as many of the first changes as one transaction can make, and their size.
func (t *term) transaction(changes []Change) (ops []clientv3.Op, bytes int) {
	names := map[string]bool{} // a transaction may change a key only once
	for _, c := range changes {
		if len(ops) == maxTxnOps || bytes >= MaxValue || names[c.Name] {
			break
		}
		op := clientv3.OpPut(t.records+c.Name, string(c.Value))
		if c.Value == nil {
			op = clientv3.OpDelete(t.records + c.Name)
		}
		ops, bytes, names[c.Name] = append(ops, op), bytes+len(c.Name)+len(c.Value), true
	}
	return ops, bytes
}

// sequenceText formats n with a fixed width, so that etcd's string comparisons order the numbers correctly.
func sequenceText(n uint64) string { return fmt.Sprintf("%016x", n) }

// commit runs a transaction. Transactions are numbered, so that a delayed copy of one, sent to a slow member or timed out, cannot be
// applied after a later one. commit ends the term if etcd has lost an earlier transaction, as after a restore from a snapshot.
func (t *term) commit(ctx context.Context, ops []clientv3.Op) error {
	t.sent++
	number, lost := sequenceText(t.sent), sequenceText(t.confirmed-1)
	ops = append(ops, clientv3.OpPut(t.sequence, number))
	ctx, cancel := context.WithTimeout(ctx, requestTime)
	defer cancel()
	leads, err := etcdclient.Do(ctx, t.client, func(ctx context.Context, etcd *clientv3.Client) (bool, error) {
		r, err := etcd.Txn(ctx).
			If(clientv3.Compare(clientv3.CreateRevision(t.leader), "=", t.revision),
				clientv3.Compare(clientv3.Value(t.sequence), ">", lost), clientv3.Compare(clientv3.Value(t.sequence), "<", number)).
			Then(ops...).Else(clientv3.OpGet(t.leader), clientv3.OpGet(t.sequence)).Commit()
		if err != nil || r.Succeeded {
			return true, err
		}
		leader, sequence := r.Responses[0].GetResponseRange().Kvs, r.Responses[1].GetResponseRange().Kvs
		return len(leader) > 0 && leader[0].CreateRevision == t.revision && len(sequence) > 0 && string(sequence[0].Value) == number, nil
	})
	if err == nil && !leads {
		t.stop()
		<-t.lost
		return errDeposed
	}
	if err == nil {
		t.confirmed = t.sent
	}
	return err
}

// Close ends the term and revokes its lease, so that a standby can take over at once.
func (t *term) Close() error {
	t.stop()
	t.running.Wait()
	t.revoke(t.lease)
	return nil
}
