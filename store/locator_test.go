package store_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/master"
)

// etcd names a dead leader until its lease ends. Meanwhile another pool's master can get its port or its pod's
// address.
func TestAnotherMasterAtADeadLeadersAddressIsRefused(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	members, err := harness.StartEtcd(ctx, nil, t.TempDir(), 1)
	if errors.Is(err, harness.ErrNoEtcd) {
		t.Skip(err)
	}
	require.NoError(t, err)
	t.Cleanup(members[0].Kill)
	url := harness.EtcdURL(members)
	admin, err := clientv3.New(clientv3.Config{Endpoints: []string{members[0].Addr}})
	require.NoError(t, err)
	t.Cleanup(func() { _ = admin.Close() })

	for cluster, other := range map[string]master.Config{"etcd": {Etcd: url, Cluster: "other"}, "fixed": {}} {
		t.Run(cluster, func(t *testing.T) {
			t.Parallel()
			cfg := master.Config{Etcd: url, Cluster: cluster}
			first := startMaster(t, cfg)
			c := open(t, store.Config{Master: url, Cluster: cluster, Memory: mib, Timeout: patience})
			put(t, c, "key", 100, hard)

			// A longer lease keeps the dead leader's address in etcd on a slow machine too.
			first.kill()
			lease, err := admin.Grant(ctx, 3600)
			require.NoError(t, err)
			_, err = admin.Put(ctx, "serry/store/"+cluster+"/leader", first.address, clientv3.WithLease(lease.ID))
			require.NoError(t, err)
			other.Listen = first.address
			startMaster(t, other)
			stranger := open(t, store.Config{Master: first.address, Memory: mib, Timeout: patience})
			require.NoError(t, stranger.Put(ctx, "key", value("another pool's", 100), hard))

			soon, cancel := context.WithTimeout(ctx, 2*time.Second)
			defer cancel()
			_, err = c.Get(soon, "key")
			require.ErrorIs(t, err, store.ErrUnavailable)

			_, err = admin.Revoke(ctx, lease.ID)
			require.NoError(t, err)
			startMaster(t, cfg)
			holds(t, c, "key", value("key", 100))
			holds(t, stranger, "key", value("another pool's", 100))
			require.NoError(t, c.Remove(ctx, "key", force))
			require.NoError(t, stranger.Remove(ctx, "key", force))
			require.NoError(t, errors.Join(c.Close(), stranger.Close()))
		})
	}
}
