package journal

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/serry-project/serry/internal/cluster/etcdclient"
)

const (
	// revisionBytes is about what etcd stores for a change besides its name and value.
	revisionBytes = 100
	// The history is compacted whenever the masters have added minHistory bytes to it, or 1/historyShare of etcd's size if that is more.
	minHistory    = 128 << 10
	historyShare  = 8
	compactPeriod = 100 * time.Millisecond // how often that condition is checked
)

// compactor bounds what a master adds to etcd's history, which keeps every value that a key has had and is not compacted by default.
//
// A compaction affects all users of that etcd. To leave them some history, it goes only up to the revision at which the previous compaction
// ran, and runs less often the more the etcd holds.
type compactor struct {
	client *etcdclient.Client
	key    string // written at each compaction, so that its revision marks where the next one stops
	log    *slog.Logger
	added  atomic.Int64 // the bytes added to the history since the last compaction
}

func (c *compactor) note(bytes int) { c.added.Add(int64(bytes)) }

func (c *compactor) run(ctx context.Context) {
	if c.client.Config().NoCompact {
		return
	}
	// Count all revisions since the last compaction, because earlier masters may have added any of them.
	if r, err := c.client.Get(ctx, c.key); err == nil && len(r.Kvs) > 0 {
		c.added.Add((r.Header.Revision - r.Kvs[0].ModRevision) * revisionBytes)
	} else if err == nil {
		_ = c.mark(ctx) // if this fails, the first compaction writes the key
	}
	ticker := time.NewTicker(compactPeriod)
	defer ticker.Stop()
	for limit, warned := int64(minHistory), false; ; {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
		if c.added.Load() < limit {
			continue
		}
		limit = max(minHistory, c.size(ctx)/historyShare)
		if c.added.Load() < limit {
			continue
		}
		c.added.Store(0)
		if err := c.compact(ctx); err != nil && ctx.Err() == nil && !warned {
			warned = true
			c.log.Warn("the store's master cannot compact etcd's history; start etcd with --auto-compaction-retention=1h", "reason", err)
		}
	}
}

// size returns the bytes that etcd's database uses, or 0 if the request fails.
func (c *compactor) size(ctx context.Context) int64 {
	r, _ := etcdclient.Do(ctx, c.client, func(ctx context.Context, etcd *clientv3.Client) (*etcdserverpb.StatusResponse, error) {
		r, err := etcdserverpb.NewMaintenanceClient(etcd.ActiveConnection()).Status(ctx, &etcdserverpb.StatusRequest{})
		return r, clientv3.ContextError(ctx, err)
	})
	return r.GetDbSizeInUse()
}

func (c *compactor) compact(ctx context.Context) error {
	r, err := c.client.Get(ctx, c.key)
	if err == nil && len(r.Kvs) > 0 {
		_, err = etcdclient.Do(ctx, c.client, func(ctx context.Context, etcd *clientv3.Client) (*clientv3.CompactResponse, error) {
			return etcd.Compact(ctx, r.Kvs[0].ModRevision)
		})
		err = explainRefusal(err)
	}
	if err != nil && !errors.Is(err, rpctypes.ErrCompacted) {
		return err
	}
	return c.mark(ctx)
}

func (c *compactor) mark(ctx context.Context) error {
	_, err := etcdclient.Do(ctx, c.client, func(ctx context.Context, etcd *clientv3.Client) (*clientv3.PutResponse, error) {
		return etcd.Put(ctx, c.key, "")
	})
	return err
}

// explainRefusal corrects the advice in the error of a compaction. No permission on keys allows one.
func explainRefusal(err error) error {
	var refusal *etcdclient.Error
	if errors.Is(err, rpctypes.ErrPermissionDenied) && errors.As(err, &refusal) {
		refusal.Advice = "this etcd lets only users with the role root compact; add compact=false to its URL"
	}
	return err
}
