package store

import (
	"context"
	"fmt"

	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
)

// Remove removes a key, pinned or not. It returns ErrNotFound if the key has no readable value. A value on a disk that is away is removed
// even then.
func (c *Client) Remove(ctx context.Context, key string, options RemoveOptions) error {
	o := c.beginOne(ctx, key)
	defer o.free()
	return o.removeAll(options)
}

// RemoveBatch is Remove for many keys.
func (c *Client) RemoveBatch(ctx context.Context, items []Item, options RemoveOptions) error {
	o := c.begin(ctx, items)
	defer o.free()
	return o.removeAll(options)
}

func (o *operation) removeAll(options RemoveOptions) error {
	o.remove = options
	o.run((*operation).removeKeys)
	return o.result("remove", nil)
}

func (o *operation) removeKeys(s *session.Session, batch []int) error {
	call, err := s.NewCall(o.ctx, o.deadline)
	if err != nil {
		return err
	}
	defer call.Close()
	call.Out.Bool(o.remove.KeepLeased)
	o.sendKeys(call, batch)
	if err := call.Do(protocol.Remove); err != nil {
		return err
	}
	for _, i := range batch {
		o.items[i].Err = protocol.Status(call.In.U8()).Err()
	}
	return call.Complete()
}

// RemoveMatching removes the tenant's keys that contain a match of a regular expression (package regexp), and returns their number.
func (c *Client) RemoveMatching(ctx context.Context, pattern string, options RemoveOptions) (int, error) {
	a, err := c.query(ctx, protocol.RemoveMatching, protocol.Query{Pattern: pattern, KeepLeased: options.KeepLeased})
	if err != nil {
		return 0, fmt.Errorf("store: remove the keys that match %.200q: %w", pattern, err)
	}
	return a.Count, nil
}

// RemoveAll removes all keys of the tenant, and returns their number.
func (c *Client) RemoveAll(ctx context.Context, options RemoveOptions) (int, error) {
	return c.RemoveMatching(ctx, "", options)
}
