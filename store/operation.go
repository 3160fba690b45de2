package store

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/serry-project/serry/store/internal/mover"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
)

const (
	// firstPatience is how long an owner may be silent in the first attempt, after which another replica is tried. Each later attempt
	// waits twice as long, up to maxPatience.
	firstPatience = time.Second
	maxPatience   = 8 * time.Second
	// After unreachableAttempts attempts, an item whose owner cannot be reached fails without waiting for its deadline.
	unreachableAttempts = 10
)

// operation is the state of one call of the Client. Operations are pooled, so that calls allocate nothing.
type operation struct {
	client   *Client
	ctx      context.Context
	items    []Item
	single   [1]Item
	buffers  [][]byte // backs single[0].Buffers
	deadline time.Time
	attempt  int

	todo, next []int // indices of the items for this attempt and for the next one
	deferred   []int // indices of the items that the master asked to get again in a later request of this attempt

	put       protocol.PutOptions
	spaceWait time.Duration
	remove    RemoveOptions

	objects   []object
	locations []protocol.Location
	stripes   []stripe
	spans     mover.Batch
	checks    []mover.Check
	allocated []bool // for each item, whether GetBatch allocates its buffer
}

// object is an item whose layout is known.
type object struct {
	item     int
	position int // its position in the request that returned the layout
	layout   protocol.Layout
	first    int // the index of its first stripe in operation.stripes
	err      error
	mayLand  bool // a write to it has failed, and may still arrive
}

func (c *Client) deadline(ctx context.Context) time.Time {
	if at, ok := ctx.Deadline(); ok {
		return at
	}
	return time.Now().Add(c.cfg.Timeout)
}

// begin returns an operation on items, and queues those with a valid key in o.todo. The caller must call free.
func (c *Client) begin(ctx context.Context, items []Item) *operation {
	o := c.newOperation(ctx)
	o.start(items)
	return o
}

// beginOne is like begin for a single item, which is o.items[0].
func (c *Client) beginOne(ctx context.Context, key string, buffers ...[]byte) *operation {
	o := c.newOperation(ctx)
	o.single[0].Key, o.buffers = key, append(o.buffers[:0], buffers...)
	if len(buffers) > 0 {
		o.single[0].Buffers = o.buffers
	}
	o.start(o.single[:])
	return o
}

func (c *Client) newOperation(ctx context.Context) *operation {
	c.calls.RLock()
	o, _ := c.operations.Get().(*operation)
	if o == nil {
		o = &operation{client: c}
	}
	o.ctx, o.deadline, o.attempt = ctx, c.deadline(ctx), 0
	return o
}

func (o *operation) start(items []Item) {
	o.items, o.todo, o.next, o.deferred = items, o.todo[:0], o.next[:0], o.deferred[:0]
	for i := range items {
		items[i].Err = checkKey(items[i].Key)
		if items[i].Err == nil {
			o.todo = append(o.todo, i)
		}
	}
}

func (o *operation) free() {
	o.ctx, o.items, o.single[0] = nil, nil, Item{}
	o.put = protocol.PutOptions{Avoid: o.put.Avoid[:0]}
	clear(o.buffers)
	o.spans.Reset()
	o.checks = nil
	o.client.calls.RUnlock()
	o.client.operations.Put(o)
}

func checkKey(key string) error {
	if key == "" || len(key) > MaxKey {
		return fmt.Errorf("%w: the key has %d bytes; want 1 to %d", ErrInvalid, len(key), MaxKey)
	}
	return nil
}

// check calls fn on each item in o.todo, and fails and removes the items for which fn returns an error.
func (o *operation) check(fn func(*Item) error) {
	kept := o.todo[:0]
	for _, i := range o.todo {
		o.items[i].Err = fn(&o.items[i])
		if o.items[i].Err == nil {
			kept = append(kept, i)
		}
	}
	o.todo = kept
}

// step handles a batch of items in one session. It sets each item's Err, or passes the item to retry or postpone. An error that it returns
// applies to the whole batch.
type step func(o *operation, s *session.Session, batch []int) error

// run calls a step on batches of o.todo, and retries until every item has succeeded or failed for good, or time runs out.
func (o *operation) run(do step) {
	for {
		for rest := o.todo; len(rest) > 0; {
			batch := rest[:min(len(rest), protocol.MaxBatch)]
			o.runBatch(do, batch)
			rest = rest[len(batch)-len(o.deferred):]
			copy(rest, o.deferred)
			o.deferred = o.deferred[:0]
		}
		o.todo, o.next = o.next, o.todo[:0]
		if len(o.todo) == 0 || !o.pause() {
			return
		}
		o.attempt++
	}
}

func (o *operation) runBatch(do step, batch []int) {
	s, err := o.client.link.Session(o.ctx, o.deadline)
	if err == nil {
		err = do(o, s, batch)
	}
	if err == nil {
		return
	}
	again := s != nil && session.Repeatable(err)
	if o.client.closed.Load() && !errors.Is(err, ErrUncertain) {
		err, again = ErrClosed, false
	}
	for _, i := range batch {
		o.items[i].Err = err
		if again {
			o.next = append(o.next, i)
		}
	}
}

// retry queues an item for the next attempt. If no attempt follows, err is the item's result.
func (o *operation) retry(item int, err error) {
	o.items[item].Err = err
	if o.attempt < unreachableAttempts || !mover.Unreachable(err) {
		o.next = append(o.next, item)
	}
}

// postpone queues an item for the next request of the same attempt.
func (o *operation) postpone(item int) { o.deferred = append(o.deferred, item) }

// progress extends the deadline of a call that has moved data.
func (o *operation) progress() { o.deadline = o.client.deadline(o.ctx) }

// patience returns how long an owner may be silent. It doubles with each attempt, but exceeds the deadline by at most firstPatience.
func (o *operation) patience() time.Duration {
	if o.attempt == 0 {
		return firstPatience
	}
	return min(firstPatience<<min(o.attempt, 4), maxPatience, max(time.Until(o.deadline), firstPatience))
}

// pause waits before the next attempt, and reports whether there is time for one.
func (o *operation) pause() bool {
	wait := min(time.Millisecond<<min(o.attempt, 10), 500*time.Millisecond)
	if time.Until(o.deadline) < wait {
		return false
	}
	timer := time.NewTimer(wait)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-o.ctx.Done():
		for _, i := range o.todo {
			o.items[i].Err = fmt.Errorf("%w (after: %w)", o.ctx.Err(), o.items[i].Err)
		}
		return false
	}
}

// result returns the first error of an item, ignoring the error harmless.
func (o *operation) result(verb string, harmless error) error {
	for i := range o.items {
		if item := &o.items[i]; item.Err != nil && item.Err != harmless {
			return &keyError{verb, item.Key, item.Err}
		}
	}
	return nil
}

// sendKeys appends the keys of a batch to a request.
func (o *operation) sendKeys(call *session.Call, batch []int) {
	call.Out.U32(uint32(len(batch)))
	for _, i := range batch {
		protocol.EncodeText(&call.Out, o.items[i].Key)
	}
}

// receiveLayouts reads the response of a Lookup or a Begin into o.objects and the items.
func (o *operation) receiveLayouts(call *session.Call, batch []int) error {
	deferred := len(o.deferred)
	for position, i := range batch {
		switch status := protocol.Status(call.In.U8()); status {
		case protocol.OK:
			x := object{item: i, position: position}
			o.locations = x.layout.Decode(&call.In, o.locations)
			o.objects = append(o.objects, x)
		case protocol.Later:
			o.postpone(i)
		default:
			o.items[i].Err = status.Err()
		}
	}
	err := call.Complete()
	if err != nil {
		o.deferred = o.deferred[:deferred]
	}
	return err
}

// keyError adds the operation and the key to an error. It formats its text lazily, because misses are common.
type keyError struct {
	verb, key string
	err       error
}

func (e *keyError) Error() string { return fmt.Sprintf("store: %s %.200q: %v", e.verb, e.key, e.err) }
func (e *keyError) Unwrap() error { return e.err }
