package metadata

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/serry-project/serry/internal/cluster/etcdclient"
)

// etcdBackend stores keys under their own names, as Mooncake does, unless the URL has a prefix. All keys of one client share a lease.
type etcdBackend struct {
	client  *etcdclient.Client
	prefix  string
	seconds int64
	lease   atomic.Int64 // the lease's id; 0 if none has been granted, or it has expired
}

func newEtcd(url string, lease time.Duration) (backend, error) {
	client, err := etcdclient.Open(url)
	if err != nil {
		return nil, urlError{err}
	}
	e := &etcdBackend{client: client, seconds: max(1, int64(lease/time.Second))}
	if prefix := client.Config().Prefix; prefix != "" {
		e.prefix = prefix + "/"
	}
	return e, nil
}

// urlError matches ErrURL, but keeps etcdclient's message, which has its own example of a URL.
type urlError struct{ error }

func (urlError) Is(target error) bool { return target == ErrURL }

func (e *etcdBackend) get(ctx context.Context, key string) ([]byte, error) {
	r, err := e.client.Get(ctx, e.prefix+key)
	if err != nil || len(r.Kvs) == 0 {
		return nil, err
	}
	return append([]byte{}, r.Kvs[0].Value...), nil
}

func (e *etcdBackend) swap(ctx context.Context, key string, old, value []byte) error {
	for {
		lease := e.lease.Load()
		if value != nil && lease == 0 {
			granted, err := e.client.Grant(ctx, e.seconds)
			if err != nil {
				return err
			}
			e.lease.CompareAndSwap(0, int64(granted.ID))
			continue
		}
		swapped, err := e.swapUnder(ctx, lease, e.prefix+key, old, value)
		switch {
		case errors.Is(err, rpctypes.ErrLeaseNotFound):
			e.lease.CompareAndSwap(lease, 0)
		case err == nil && !swapped:
			return errConflict
		default:
			return err
		}
	}
}

// swapUnder replaces old by value under the given lease, and reports whether it did. It also succeeds if the key already has its new state,
// because the request may run twice.
func (e *etcdBackend) swapUnder(ctx context.Context, lease int64, key string, old, value []byte) (bool, error) {
	unchanged, change := clientv3.Compare(clientv3.CreateRevision(key), "=", 0), clientv3.OpDelete(key)
	if old != nil {
		unchanged = clientv3.Compare(clientv3.Value(key), "=", string(old))
	}
	if value != nil {
		change = clientv3.OpPut(key, string(value), clientv3.WithLease(clientv3.LeaseID(lease)))
	}
	return etcdclient.Do(ctx, e.client, func(ctx context.Context, etcd *clientv3.Client) (bool, error) {
		r, err := etcd.Txn(ctx).If(unchanged).Then(change).Else(clientv3.OpGet(key)).Commit()
		if err != nil || r.Succeeded {
			return true, err
		}
		found := r.Responses[0].GetResponseRange().Kvs
		if len(found) == 0 {
			return value == nil, nil
		}
		return found[0].Lease == lease && string(found[0].Value) == string(value), nil
	})
}

func (e *etcdBackend) renew(ctx context.Context, key string, value []byte) error {
	_, err := etcdclient.Do(ctx, e.client, func(ctx context.Context, etcd *clientv3.Client) (int64, error) {
		return etcdclient.KeepAlive(ctx, etcd, clientv3.LeaseID(e.lease.Load()))
	})
	if errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return e.swap(ctx, key, value, value)
	}
	return err
}

func (e *etcdBackend) addr() string { return e.client.Config().Members[0] }
func (e *etcdBackend) close()       { e.client.Close() }
