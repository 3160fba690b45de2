package master

import (
	"context"
	"iter"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
)

// Status describes the pool. It does not wait.
func (m *Master) Status() info.Pool {
	if l := m.leader.Load(); l != nil {
		return l.overview()
	}
	return info.Pool{Address: m.Addr(), Role: "standby"}
}

// query runs a query as if a client of the tenant had sent it. It returns the errors of package store.
func (m *Master) query(ctx context.Context, tenant string, method protocol.Method, q protocol.Query) (protocol.Answer, error) {
	l, err := m.leading()
	if err != nil {
		return protocol.Answer{}, err
	}
	return l.query(ctx, tenant, method, &q, func() {})
}

// Stat describes an object and its copies. Like the calls below, it returns the errors of package store: store.ErrNotFound, and
// store.ErrUnavailable from a standby.
func (m *Master) Stat(ctx context.Context, tenant, key string) (info.Object, error) {
	a, err := m.query(ctx, tenant, protocol.Stat, protocol.Query{Key: key})
	if err != nil {
		return info.Object{}, err
	}
	return a.Objects[0], nil
}

// List yields the objects of a tenant whose keys contain a match of a regular expression, as store.Client.List does.
func (m *Master) List(ctx context.Context, tenant, pattern string) iter.Seq2[info.Object, error] {
	return protocol.Pages(pattern, func(q protocol.Query) (protocol.Answer, error) { return m.query(ctx, tenant, protocol.List, q) })
}

// RemoveMatching removes the objects that List would yield, and returns their number. keepLeased is as in store.RemoveOptions.
func (m *Master) RemoveMatching(ctx context.Context, tenant, pattern string, keepLeased bool) (int, error) {
	a, err := m.query(ctx, tenant, protocol.RemoveMatching, protocol.Query{Pattern: pattern, KeepLeased: keepLeased})
	return a.Count, err
}

// Drain is like store.Segment.Drain for the segments with the given names or IDs. If targets is not empty, only the clients with those
// names receive the objects. Drain gives up when ctx ends. Status shows its progress, and info.Segment.DrainEvictions counts what it has
// evicted.
func (m *Master) Drain(ctx context.Context, segments, targets []string) error {
	_, err := m.query(ctx, "", protocol.Drain, protocol.Query{Drop: segments, Add: targets})
	return err
}

// SetQuota durably limits the memory of a tenant's objects, replicas included. 0 removes the limit. If the tenant is above its quota, its
// next put evicts some of its objects.
func (m *Master) SetQuota(ctx context.Context, tenant string, bytes int64) error {
	l, err := m.leading()
	if err == nil {
		err = checkQuota(tenant, bytes)
	}
	if err != nil {
		return err
	}
	return l.setQuota(ctx, tenant, bytes)
}

// Forget gives up on the segments with this name or ID that are away. The master stops recording removals for them, and empties any that
// returns.
func (m *Master) Forget(ctx context.Context, segment string) error {
	l, err := m.leading()
	if err != nil {
		return err
	}
	return l.forget(ctx, segment)
}
