// Package etcd implements a witness on etcd. The options of its URLs are named after etcdctl's flags:
//
//	etcd://host:2379,host2:2379,host3:2379/prefix?user=NAME&password-file=FILE&ttl=24h
//	etcds://host:2379?cacert=FILE&cert=FILE&key=FILE        over TLS (etcdctl's --cacert, --cert, --key)
//
// docs/reference/etcd.md has the whole grammar, which the metadata service and the store share.
//
// The register of a world is one key, /prefix/witness/WORLD, with the default prefix serry. It holds only the last vote, and nothing of
// earlier epochs. The key has a lease of ttl, which every live member renews. It expires when no member has reached etcd for that long.
// That is safe, because no member creates it again: a process that resumes after being stopped all that time finds no register, and gets
// no vote. A world that shuts down cleanly removes its key.
//
// Each endpoint has a client of its own. A request goes to the endpoint that answered last, and also to the next one if the first fails or
// is slow, so a compare-and-set may arrive twice. The reason is that a network partition that cuts off half of the world usually cuts off
// an etcd member too, and that is just when the vote is needed, within tenths of a second.
package etcd

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/cluster/etcdclient"
	"github.com/serry-project/serry/witness"
)

func init() {
	fromURL := func(url, world string, log *slog.Logger) (witness.Witness, error) {
		cfg, err := parse(url) // unlike Options, it follows the password's file
		if err != nil {
			return nil, err
		}
		return openConfig(cfg, world, log)
	}
	witness.Register("etcd", fromURL)
	witness.Register("etcds", fromURL)
}

// Etcd is the register of one world. It implements witness.Witness.
type Etcd struct {
	client  *etcdclient.Client
	key     string
	ttl     time.Duration
	log     *slog.Logger
	ctx     context.Context // ends with Close
	stop    context.CancelFunc
	keeping sync.WaitGroup
}

// Open returns the witness of a world, without waiting for etcd. An unreachable etcd first shows as an error of the founder's Create.
func Open(o Options, world string, log *slog.Logger) (*Etcd, error) {
	return openConfig(o.config(), world, log)
}

func openConfig(o etcdclient.Config, world string, log *slog.Logger) (*Etcd, error) {
	client, err := etcdclient.New(o)
	if err != nil {
		return nil, fmt.Errorf("witness: %w", err)
	}
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	key := "/" + cmp.Or(strings.Trim(o.Prefix, "/"), "serry") + "/witness/" + world
	w := &Etcd{client: client, key: key, ttl: cmp.Or(o.TTL, 24*time.Hour), log: log}
	w.ctx, w.stop = context.WithCancel(context.Background())
	w.keeping.Go(w.renewLease)
	client.Warm(key)
	return w, nil
}

// ask calls etcdclient.Do, and converts its error into an *Error. f may run more than once, and even after ask has returned.
func ask[T any](ctx context.Context, w *Etcd, what string, f func(context.Context, *clientv3.Client) (T, error)) (T, error) {
	begin := time.Now()
	value, err := etcdclient.Do(ctx, w.client, f)
	var failure *etcdclient.Error
	if errors.As(err, &failure) {
		err = &Error{What: what, Key: w.key, Took: time.Since(begin), Parts: failure.Parts, Do: failure.Advice, err: failure.Unwrap()}
	} else if err != nil {
		err = fmt.Errorf("witness: %w", err)
	}
	return value, err
}

// Error is the error of a request that etcd refused, or that failed on all endpoints.
type Error struct {
	What  string // the operation that was requested
	Key   string
	Took  time.Duration
	Parts []string // each endpoint's address and error
	Do    string   // advice for the user
	err   error
}

func (e *Error) Error() string {
	return fmt.Sprintf("the witness (etcd, key %s) did not %s in %v: %s: %s", e.Key, e.What, e.Took.Round(time.Millisecond),
		strings.Join(e.Parts, "; "), e.Do)
}

// Unwrap returns the endpoints' errors, joined.
func (e *Error) Unwrap() error { return e.err }

// Create implements witness.Witness.
func (w *Etcd) Create(ctx context.Context, vote []byte) error {
	if err := checkVoteSize(vote); err != nil {
		return err
	}
	made, err := ask(ctx, w, "create the world's record", func(ctx context.Context, c *clientv3.Client) (bool, error) {
		lease, err := c.Grant(ctx, int64(w.ttl/time.Second))
		if err != nil {
			return false, err
		}
		r, err := c.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(w.key), "=", 0)).
			Then(clientv3.OpPut(w.key, string(vote), clientv3.WithLease(lease.ID))).
			Else(clientv3.OpGet(w.key)).Commit()
		if err != nil || r.Succeeded {
			return true, err // after an error, the unused lease expires by itself
		}
		_, _ = c.Revoke(ctx, lease.ID) // if this fails, the lease expires by itself
		// If the request ran twice, the existing key is the one that we created.
		kv := r.Responses[0].GetResponseRange().GetKvs()
		return len(kv) > 0 && bytes.Equal(kv[0].Value, vote) && kv[0].Version == 1, nil
	})
	if err == nil && !made {
		return fmt.Errorf("%w (etcd, key %s)", witness.ErrExists, w.key)
	}
	return err
}

// Swap implements witness.Witness.
func (w *Etcd) Swap(ctx context.Context, old, new []byte) ([]byte, error) {
	if err := checkVoteSize(new); err != nil {
		return nil, err
	}
	return ask(ctx, w, "vote", func(ctx context.Context, c *clientv3.Client) ([]byte, error) {
		same := clientv3.Compare(clientv3.Value(w.key), "=", string(old)) // false if the key does not exist
		r, err := c.Txn(ctx).If(same).
			Then(clientv3.OpPut(w.key, string(new), clientv3.WithIgnoreLease())).
			Else(clientv3.OpGet(w.key)).Commit()
		switch {
		case err != nil:
			return nil, err
		case r.Succeeded:
			return bytes.Clone(new), nil
		}
		if kv := r.Responses[0].GetResponseRange().GetKvs(); len(kv) > 0 {
			return kv[0].Value, nil
		}
		return nil, nil
	})
}

// Remove implements witness.Witness.
func (w *Etcd) Remove(ctx context.Context) error {
	_, err := ask(ctx, w, "remove the world's record", func(ctx context.Context, c *clientv3.Client) (struct{}, error) {
		r, err := c.Get(ctx, w.key)
		if err != nil || len(r.Kvs) == 0 {
			return struct{}{}, err
		}
		if id := clientv3.LeaseID(r.Kvs[0].Lease); id != 0 {
			_, err = c.Revoke(ctx, id) // revoking the lease also deletes the key
		} else {
			_, err = c.Delete(ctx, w.key)
		}
		if errors.Is(err, rpctypes.ErrLeaseNotFound) {
			err = nil
		}
		return struct{}{}, err
	})
	return err
}

// Close implements witness.Witness.
func (w *Etcd) Close() error {
	w.stop()
	w.keeping.Wait()
	w.client.Close()
	return nil
}

// renewLease renews the lease until Close. It logs a warning whenever the witness is unreachable, so that the operator knows before a vote is
// needed. The first round may come before the founder has created the register. It serves to open the connection early, because a vote must
// succeed within tenths of a second.
func (w *Etcd) renewLease() {
	defer bug.Caught()
	t := time.NewTicker(min(w.ttl/4, time.Minute))
	defer t.Stop()
	for first := true; ; first = false {
		there, err := ask(w.ctx, w, "answer", func(ctx context.Context, c *clientv3.Client) (bool, error) {
			r, err := c.Get(ctx, w.key)
			if err != nil || len(r.Kvs) == 0 {
				return false, err
			}
			if r.Kvs[0].Lease != 0 {
				_, err = etcdclient.KeepAlive(ctx, c, clientv3.LeaseID(r.Kvs[0].Lease))
			}
			return true, err
		})
		switch {
		case w.ctx.Err() != nil:
			return
		case err != nil:
			w.log.Warn("the witness is unreachable; losing half of the ranks now would stop the rest", "err", err)
		case !there && !first:
			w.log.Warn("the witness has no record of this world (removed or expired); losing half of the ranks would stop the rest",
				"key", w.key)
		}
		select {
		case <-w.ctx.Done():
			return
		case <-t.C:
		}
	}
}

func checkVoteSize(vote []byte) error {
	if len(vote) == 0 || len(vote) > witness.MaxVote {
		return fmt.Errorf("witness: a vote of %d bytes: 1 to %d are kept", len(vote), witness.MaxVote)
	}
	return nil
}
