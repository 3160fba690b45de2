package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
	"github.com/serry-project/serry/transfer"
)

// Upload is a put whose value is written in several calls: Begin, Write for each part, and Commit or Abort. Its space stays reserved
// until then. It does not survive a restart of the master.
type Upload struct {
	hold     *sharedHold
	position int

	mu        sync.Mutex
	layout    protocol.Layout
	checksums []uint32   // one for each stripe
	ranges    [][2]int64 // the byte ranges that are written or being written; sorted and disjoint
	writers   int
	broken    error // the error of the first failed write
	mayLand   bool
	ended     bool
}

var errAborted = errors.New("aborted")

// Begin reserves Size bytes for each item, and sets its Upload.
func (c *Client) Begin(ctx context.Context, items []Item, options PutOptions) error {
	o := c.begin(ctx, items)
	defer o.free()
	for i := range items {
		items[i].Upload = nil
	}
	o.preparePut(options)
	o.run((*operation).beginUploads)
	return o.result("begin", nil)
}

func (o *operation) beginUploads(s *session.Session, batch []int) error {
	hold := newSharedHold(s)
	defer hold.release()
	if err := o.reserve(s, hold.id, batch); err != nil {
		return err
	}
	hold.users.Add(int64(len(o.objects)))
	for _, x := range o.objects {
		u := &Upload{hold: hold, position: x.position, layout: x.layout, checksums: make([]uint32, x.layout.Stripes())}
		u.layout.Locations = slices.Clone(x.layout.Locations)
		o.items[x.item].Upload, o.items[x.item].Err = u, nil
	}
	return nil
}

// Write writes the Buffers of each item to the Offsets of its Upload. Every byte is written once, in any order and from any goroutine.
// After an error other than ErrInvalid, the upload can only be aborted.
func (c *Client) Write(ctx context.Context, items []Item) error {
	o := c.begin(ctx, items)
	defer o.free()
	o.check(func(item *Item) error { return item.Upload.claim(item) })
	claimed := slices.Clone(o.todo)
	o.run((*operation).writeUploads)
	for _, i := range claimed {
		u := items[i].Upload
		u.mu.Lock()
		u.writers, u.broken = u.writers-1, cmp.Or(u.broken, items[i].Err)
		u.mu.Unlock()
	}
	return o.result("write", nil)
}

// claim records the ranges of an item as written.
func (u *Upload) claim(item *Item) error {
	if u == nil {
		return fmt.Errorf("%w: the item has no Upload; call Begin first", ErrInvalid)
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.ended {
		return fmt.Errorf("%w: the upload has ended", ErrInvalid)
	}
	if err := cmp.Or(u.broken, checkRanges(item, int64(u.layout.Size))); err != nil {
		return err
	}
	ranges := slices.Clone(u.ranges)
	for i, b := range item.Buffers {
		if len(b) > 0 {
			ranges = append(ranges, [2]int64{item.Offsets[i], item.Offsets[i] + int64(len(b))})
		}
	}
	slices.SortFunc(ranges, func(a, b [2]int64) int { return cmp.Compare(a[0], b[0]) })
	merged := ranges[:0]
	for _, r := range ranges {
		switch last := len(merged) - 1; {
		case last < 0 || merged[last][1] < r[0]:
			merged = append(merged, r)
		case merged[last][1] == r[0]:
			merged[last][1] = r[1]
		default:
			return fmt.Errorf("%w: byte %d would be written twice", ErrInvalid, r[0])
		}
	}
	u.ranges, u.writers, item.Size = merged, u.writers+1, int64(u.layout.Size)
	return nil
}

func (o *operation) writeUploads(s *session.Session, batch []int) error {
	o.objects = o.objects[:0]
	for _, i := range batch {
		if layout, err := o.items[i].Upload.locate(o, s); err != nil {
			o.items[i].Err = err
		} else {
			o.objects = append(o.objects, object{item: i, layout: layout})
		}
	}
	o.write(s)
	for n := range o.objects {
		x := &o.objects[n]
		u := o.items[x.item].Upload
		u.mu.Lock()
		u.mayLand = u.mayLand || x.mayLand
		for k := 0; x.err == nil && k < len(u.checksums); k++ {
			u.checksums[k] ^= o.stripes[x.first+k].checksum
		}
		u.mu.Unlock()
		o.items[x.item].Err = x.err
		if !x.mayLand && (errors.Is(x.err, transfer.ErrKey) || errors.Is(x.err, transfer.ErrCanceled)) {
			o.retry(x.item, x.err) // fencing another writer has replaced the segment's key
		}
	}
	return nil
}

// locate returns the upload's layout. On a retry it asks the master again, because the segments' access keys may have been replaced.
func (u *Upload) locate(o *operation, s *session.Session) (layout protocol.Layout, err error) {
	if u.hold.session != s {
		return layout, fmt.Errorf("%w: %w", ErrUnavailable, protocol.ErrExpired)
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if o.attempt == 0 {
		return u.layout, nil
	}
	call, err := s.NewCall(o.ctx, o.deadline)
	if err != nil {
		return layout, err
	}
	defer call.Close()
	call.Out.U64(u.hold.id)
	call.Out.U32(uint32(u.position))
	if err := call.Do(protocol.Refresh); err != nil {
		return layout, err
	}
	layout.Decode(&call.In, nil)
	if err = call.Complete(); err == nil {
		u.layout = layout
	}
	return layout, err
}

// Commit ends the uploads of the items and publishes their values. An upload that has unwritten bytes fails with ErrInvalid.
func (c *Client) Commit(ctx context.Context, items []Item) error {
	o := c.begin(ctx, items)
	defer o.free()
	o.endUploads(nil)
	return o.result("commit", nil)
}

// Abort ends the uploads of the items and frees their space.
func (c *Client) Abort(ctx context.Context, items []Item) error {
	o := c.begin(ctx, items)
	defer o.free()
	o.endUploads(errAborted)
	for i := range items {
		if items[i].Err == errAborted {
			items[i].Err = nil
		}
	}
	return o.result("abort", nil)
}

// endUploads commits the uploads, or aborts them if abort is not nil. Consecutive items from the same Begin share one request.
func (o *operation) endUploads(abort error) {
	o.check(func(item *Item) error { return item.Upload.end() })
	for rest := o.todo; len(rest) > 0; {
		hold := o.items[rest[0]].Upload.hold
		o.objects = o.objects[:0]
		for ; len(rest) > 0 && o.items[rest[0]].Upload.hold == hold; rest = rest[1:] {
			u := o.items[rest[0]].Upload
			x := object{item: rest[0], position: u.position, layout: u.layout, mayLand: u.mayLand, err: cmp.Or(abort, u.broken)}
			if x.err == nil && !slices.Equal(u.ranges, [][2]int64{{0, int64(u.layout.Size)}}) {
				x.err = fmt.Errorf("%w: not all of its %d bytes were written", ErrInvalid, u.layout.Size)
			}
			o.objects = append(o.objects, x)
		}
		o.listStripes()
		for i := range o.stripes {
			st := &o.stripes[i]
			st.checksum = o.items[o.objects[st.object].item].Upload.checksums[st.index]
		}
		o.commit(hold.session, hold.id)
		for _, x := range o.objects {
			o.items[x.item].Err, o.items[x.item].Size = x.err, int64(x.layout.Size)
			hold.release()
		}
	}
}

func (u *Upload) end() error {
	if u == nil {
		return fmt.Errorf("%w: the item has no Upload; call Begin first", ErrInvalid)
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.ended || u.writers > 0 {
		return fmt.Errorf("%w: the upload has ended, or is still being written", ErrInvalid)
	}
	u.ended = true
	return nil
}
