package store

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
)

// Lease keeps one version of an object readable in memory, even if the object is removed or replaced. It is renewed until Release. It does
// not protect a copy on a disk, and does not survive a restart of the master. In those cases reads succeed while that version is current,
// and otherwise fail with ErrChanged or ErrNotFound.
type Lease struct {
	hold     *sharedHold
	key      string
	layout   protocol.Layout
	released atomic.Bool
}

// sharedHold is a reference-counted hold, shared by all leases or uploads that one call has created. The last of them releases it.
type sharedHold struct {
	session *session.Session
	id      uint64
	users   atomic.Int64
}

func newSharedHold(s *session.Session) *sharedHold {
	h := &sharedHold{session: s, id: s.NewHold()}
	h.users.Store(1)
	return h
}

func (h *sharedHold) release() {
	if h.users.Add(-1) == 0 {
		h.session.Release(h.id)
	}
}

// Lease looks up the items, and sets the Size and Lease of those that exist. It lets a caller allocate buffers of the right size, or
// read an object in several calls. Every lease must be released.
func (c *Client) Lease(ctx context.Context, items []Item) error {
	o := c.begin(ctx, items)
	defer o.free()
	for i := range items {
		items[i].Lease, items[i].Size = nil, 0
	}
	o.run((*operation).lease)
	for i := range items {
		if items[i].Err == ErrNotFound {
			c.counters.misses.Add(1)
		}
	}
	return o.result("look up", nil)
}

func (o *operation) lease(s *session.Session, batch []int) error {
	o.objects, o.locations = o.objects[:0], o.locations[:0]
	hold := newSharedHold(s)
	defer hold.release()
	if err := o.lookup(s, hold.id, batch); err != nil {
		return err
	}
	hold.users.Add(int64(len(o.objects)))
	leases := make([]Lease, len(o.objects))
	for n, x := range o.objects {
		l, item := &leases[n], &o.items[x.item]
		l.hold, l.key, l.layout = hold, item.Key, x.layout
		l.layout.Locations = slices.Clone(x.layout.Locations)
		item.Lease, item.Size, item.Err = l, int64(x.layout.Size), nil
	}
	return nil
}

// Release ends the lease. It does not wait, is idempotent, and does nothing for nil.
func (l *Lease) Release() {
	if l != nil && !l.released.Swap(true) {
		l.hold.release()
	}
}

func (l *Lease) heldIn(s *session.Session, key string) bool {
	return l != nil && l.hold.session == s && l.key == key && !l.released.Load()
}

// endedEarly reports whether the first attempt of a read has relied on a lease that was released meanwhile.
func (l *Lease) endedEarly(attempt int) bool { return l != nil && attempt == 0 && l.released.Load() }
