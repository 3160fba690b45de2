package store

import (
	"context"
	"fmt"
	"iter"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
)

// query sends a request that has no items to the master, and retries it after failures that changed nothing.
func (c *Client) query(ctx context.Context, method protocol.Method, q protocol.Query) (protocol.Answer, error) {
	return c.queryIf(ctx, method, q, func(*session.Session) error { return nil })
}

// queryIf is like query, but first calls test on each session that it uses, and fails if test returns an error.
func (c *Client) queryIf(ctx context.Context, method protocol.Method, q protocol.Query, test func(*session.Session) error) (a protocol.Answer, err error) {
	o := c.beginOne(ctx, "query")
	defer o.free()
	if _, limited := ctx.Deadline(); !limited {
		q.Patience = c.cfg.Timeout
	}
	o.run(func(o *operation, s *session.Session, _ []int) error {
		if err := test(s); err != nil {
			return err
		}
		a, err = s.Query(ctx, o.deadline, method, q)
		o.items[0].Err = nil
		return err
	})
	return a, o.items[0].Err
}

// Stat describes an object and its copies. It does not count as a use.
func (c *Client) Stat(ctx context.Context, key string) (info.Object, error) {
	var a protocol.Answer
	err := checkKey(key)
	if err == nil {
		a, err = c.query(ctx, protocol.Stat, protocol.Query{Key: key})
	}
	if err == nil && len(a.Objects) == 0 {
		err = ErrNotFound
	}
	if err != nil {
		return info.Object{}, &keyError{"stat", key, err}
	}
	return a.Objects[0], nil
}

// List yields the tenant's objects whose keys contain a match of a regular expression. The order is unspecified, and Copies is not set. The
// sequence ends after an error. Objects that are put or removed meanwhile may be left out.
func (c *Client) List(ctx context.Context, pattern string) iter.Seq2[info.Object, error] {
	return protocol.Pages(pattern, func(q protocol.Query) (protocol.Answer, error) { return c.query(ctx, protocol.List, q) })
}

// Status describes the whole pool.
func (c *Client) Status(ctx context.Context) (info.Pool, error) {
	a, err := c.query(ctx, protocol.Overview, protocol.Query{})
	if err != nil {
		return info.Pool{}, fmt.Errorf("store: status: %w", err)
	}
	return a.Pool, nil
}

// Replicate copies an object into the memory of the clients named in add, and then drops its replicas from the memory of the clients named
// in drop. Dropping the last replica evicts the object. It returns ErrNoSegment for a name in add that contributes no memory, and for a
// name in drop that has no replica.
func (c *Client) Replicate(ctx context.Context, key string, add, drop []string) error {
	err := checkKey(key)
	if err == nil {
		_, err = c.query(ctx, protocol.Replicate, protocol.Query{Key: key, Add: add, Drop: drop})
	}
	if err != nil {
		return &keyError{"replicate", key, err}
	}
	return nil
}
