package collectives

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/region"
)

// framed is the one-sided transport of a Comm that was given no Config.Regions. It carries reads over Member.Send and Comm.Frame,
// in frames of wire.KindData, which every caller routes. CallDigest identifies the read.
//
//		flagRequest   the payload is the extent to read
//		flagResponse  the payload is its bytes from Offset on; a Tag other than 0 is a refusal, an index in refusals
//	 The transport sends only from Step, never from Frame, because a caller's Send may block or may belong to one goroutine. A rank therefore serves reads only while it steps an operation.
type framed struct {
	c       *common
	table   *region.Table
	payload []byte // owned by the driver

	mu      sync.Mutex // guards the fields below and the framedQueues; never held during Send
	lastID  uint64
	pending map[uint64]*framedRead
	outbox  []framedSend
	wakes   []func() // callbacks that unlock must call after it has released mu
}

// framedRead is a request that waits for its response.
type framedRead struct {
	post *framedPost
	dst  []byte
	got  int
}

// framedPost tracks the requests of one call of Queue.Post.
type framedPost struct {
	queue *framedQueue
	id    uint64
	left  int
}

// framedSend is a request or a response that has not been sent completely yet.
type framedSend struct {
	to   *peer
	flag uint8
	id   uint64
	extent
	sent uint64
}

var refusals = []error{nil, device.ErrKey, device.ErrRange, device.ErrAccess}

// newFramed creates the transport. Its request IDs start at a random number, so that a response meant for an earlier process of this rank
// matches no read.
func newFramed(c *common) *framed {
	return &framed{c: c, table: region.NewTable(), lastID: fork.Rand.Uint64(), pending: map[uint64]*framedRead{}}
}

// unlock releases mu, and then calls the pending wake-ups. They use Memory, whose methods must not run under a lock.
func (t *framed) unlock() {
	wakes := t.wakes
	t.wakes = nil
	t.mu.Unlock()
	for _, wake := range wakes {
		wake()
	}
}

// receive handles a request or a response from a member.
func (t *framed) receive(from *peer, f *device.Frame) {
	t.mu.Lock()
	defer t.unlock()
	if f.Flags&flagRequest != 0 {
		if len(f.Payload) == extentBytes && from.Send != nil {
			t.outbox = append(t.outbox, framedSend{to: from, flag: flagResponse, id: f.CallDigest, extent: parseExtent(f.Payload)})
		}
		return
	}
	switch r := t.pending[f.CallDigest]; {
	case r == nil || r.post.queue.peer != from: // the read has been cancelled
	case f.Tag != 0 && f.Tag < uint32(len(refusals)):
		t.finish(r.post, refusals[f.Tag])
	case f.Tag != 0 || f.Offset != uint64(r.got) || len(f.Payload) > len(r.dst)-r.got:
		t.finish(r.post, fmt.Errorf("rank %d sent a malformed response to a read", from.Slot))
	default:
		r.got += copy(r.dst[r.got:], f.Payload)
		if r.got == len(r.dst) {
			delete(t.pending, f.CallDigest)
			r.post.left--
			if r.post.left == 0 {
				t.finish(r.post, nil)
			}
		}
	}
}

// finish completes a post, and cancels its unanswered requests. The caller holds mu.
func (t *framed) finish(p *framedPost, err error) {
	if p.left > 0 {
		maps.DeleteFunc(t.pending, func(_ uint64, r *framedRead) bool { return r.post == p })
	}
	p.queue.completions = append(p.queue.completions, device.Completion{ID: p.id, Err: err})
	p.queue.signal()
}

// flush sends until the links are full. It drops the frames for ranks that have left the group.
func (t *framed) flush() {
	t.mu.Lock()
	sends := t.outbox
	t.outbox = nil
	t.mu.Unlock()
	left := sends[:0]
	for _, s := range sends {
		err := device.ErrLost
		if t.c.cur.Load().peers[s.to.Rank] == s.to {
			err = t.send(&s)
		}
		if errors.Is(err, device.ErrFull) {
			left = append(left, s)
			t.c.waker.retryWithin(fullWait)
		} else if err != nil && s.flag == flagRequest {
			t.fail(s.id, fmt.Errorf("%w: %w", device.ErrLost, err))
		}
	}
	t.mu.Lock()
	defer t.unlock()
	t.outbox = append(left, t.outbox...)
}

func (t *framed) fail(id uint64, err error) {
	t.mu.Lock()
	defer t.unlock()
	if r := t.pending[id]; r != nil {
		t.finish(r.post, err)
	}
}

// send sends the remaining frames of s.
func (t *framed) send(s *framedSend) error {
	for {
		var f device.Frame
		f.Kind, f.Flags, f.Version, f.CallDigest = wire.KindData, s.flag, t.c.cur.Load().Epoch, s.id
		if s.flag == flagRequest {
			f.Payload, f.Total = s.append(nil), extentBytes
		} else if err := t.load(s); err != nil {
			f.Tag = uint32(slices.Index(refusals, err))
		} else {
			f.Payload, f.Offset, f.Total = t.payload, s.sent, s.length
		}
		n, last := uint64(len(f.Payload)), f.Offset+uint64(len(f.Payload)) == f.Total
		if err := t.c.outbox.send(s.to, &f); err != nil || last {
			return err
		}
		s.sent += n
	}
}

// load copies the next bytes of a response into payload. It checks the region's key for each frame, so Revoke also stops a read that has
// begun.
func (t *framed) load(s *framedSend) error {
	t.table.RLock()
	defer t.table.RUnlock()
	b, err := t.table.Resolve(s.key, s.offset, s.length, device.RemoteRead)
	if err == nil {
		t.payload = append(t.payload[:0], b[s.sent:min(s.sent+wire.MaxPayload, s.length)]...)
	}
	return err
}

// framedRemote is the read-only device.Remote of a member.
type framedRemote struct {
	*framed
	peer *peer
}

// NewQueue implements device.Remote.
func (r framedRemote) NewQueue() device.Queue { return &framedQueue{framedRemote: r} }

// Map implements device.Remote.
func (framedRemote) Map(context.Context, device.Key) ([]byte, func(), error) {
	return nil, nil, errors.ErrUnsupported
}

// Caps implements device.Remote.
func (framedRemote) Caps() device.Caps {
	return device.Caps{Name: "frames", OneSidedGet: true, MustRegister: true}
}

// Close implements device.Remote. It only fails the pending reads, because the link belongs to the caller of New.
func (r framedRemote) Close() error {
	r.mu.Lock()
	defer r.unlock()
	for _, x := range r.pending {
		if x.post.queue.peer == r.peer {
			r.finish(x.post, device.ErrClosed)
		}
	}
	return nil
}

// framedQueue is a device.Queue for the goroutine that calls Step.
type framedQueue struct {
	framedRemote
	completions []device.Completion
	wake        func()
}

// Post implements device.Queue.
func (q *framedQueue) Post(id uint64, requests []device.Request) {
	defer q.flush()
	q.mu.Lock()
	defer q.unlock()
	p := &framedPost{queue: q, id: id}
	if slices.ContainsFunc(requests, func(r device.Request) bool { return r.Op != device.Read }) {
		q.finish(p, device.ErrAccess)
		return
	}
	for _, r := range requests {
		q.lastID++
		p.left++
		q.pending[q.lastID] = &framedRead{post: p, dst: r.Local}
		q.outbox = append(q.outbox, framedSend{to: q.peer, flag: flagRequest, id: q.lastID, extent: extent{r.Key, r.Offset, uint64(len(r.Local))}})
	}
	if p.left == 0 {
		q.finish(p, nil)
	}
}

// Poll implements device.Queue.
func (q *framedQueue) Poll(done []device.Completion) int {
	q.mu.Lock()
	defer q.unlock()
	n := copy(done, q.completions)
	q.completions = slices.Delete(q.completions, 0, n)
	return n
}

// Arm implements device.Queue.
func (q *framedQueue) Arm(wake func()) {
	q.mu.Lock()
	defer q.unlock()
	q.wake = wake
	q.signal()
}

func (q *framedQueue) signal() {
	if wake := q.wake; wake != nil && len(q.completions) > 0 {
		q.wake, q.wakes = nil, append(q.wakes, wake)
	}
}

// Drain implements device.Queue. Responses that arrive later are dropped.
func (q *framedQueue) Drain(context.Context) error {
	q.mu.Lock()
	defer q.unlock()
	maps.DeleteFunc(q.pending, func(_ uint64, r *framedRead) bool { return r.post.queue == q })
	q.outbox = slices.DeleteFunc(q.outbox, func(s framedSend) bool { return s.flag == flagRequest && q.pending[s.id] == nil })
	q.completions, q.wake = nil, nil
	return nil
}
