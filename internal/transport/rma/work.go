package rma

import (
	"fmt"
	"math"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/region"
)

// work is the state of one Post. Its fields are guarded by Remote.mu.
type work struct {
	queue     *queue
	epoch     uint64 // queue.epoch at the Post; if they differ, the work has been drained
	id        uint64
	requests  []device.Request
	gpus      []*gpu.Device // the GPU of each request's local memory; empty if all is host memory
	index     int           // its position in queue.works
	preferred uint64        // a mask of the rails closest to its local memory
	bytes     int           // its size, as counted in pool.pending
	flows     int           // queue.flows at the Post
	deadline  time.Duration // queue.deadline at the Post

	begun   device.Key // the last transient region from which a slice was cut
	begunOn uint64     // the target's port that this slice used, as a mask

	next             position // the first byte that has not been cut into a slice
	slices           int      // the number of its unfinished slices
	waiting          bool     // it is in Remote.waiting
	err              error
	hasOrphanedWrite bool // one of its writes was in flight on a lane that broke
}

// position is a byte in a list of requests.
type position struct{ request, offset int }

// slice is the unit of scheduling: up to maxEntries consecutive parts of a work's requests, all in one direction and with their local
// memory on one GPU or on the host. A slice for the peer lane may have more parts. A slice without a work is a request to fence a lane.
type slice struct {
	work   *work // nil for a fence
	fence  uint64
	op     device.Op
	start  position
	bytes  int
	parts  int
	gpu    *gpu.Device  // the GPU of its local memory, or nil
	layout rails.Layout // on a rail, the layout that all its regions share, if known
	noPeer bool         // the peer lane could not move it
	barred bool         // noPeer is set because its two GPUs have no peer access

	since    time.Duration // when it was given to its lane
	failures int           // how often it has failed its checksum
	breaks   int           // the RDMA connections that it has broken, each opened after the previous break
	brokeAt  uint64        // pool.opened at the last break
	inline   bool          // Poll reads its reply
	direct   bool          // an adapter may access its local memory until it completes or its lane is killed
	batched  bool          // its completion was polled together with that of the previous slice
	next     *slice
}

// cost returns how much of a lane's window the slice uses. It includes an overhead, which limits the number of small slices. A long pull
// counts only as an ordinary slice, so that the next slice can be queued behind it.
func (s *slice) cost() int {
	bytes := s.bytes
	if s.gpu == nil {
		bytes = min(bytes, maxSliceBytes)
	}
	return bytes + 4096 + 256*s.parts
}

func (s *slice) writes() bool { return s.work != nil && s.op == device.Write }

// check rejects requests with an unknown operation, or with a range that overflows.
func check(requests []device.Request) error {
	for i := range requests {
		r := &requests[i]
		if r.Op > device.Write {
			return fmt.Errorf("request %d has the unknown operation %d", i, r.Op)
		}
		if r.Offset > math.MaxUint64-uint64(len(r.Local)) {
			return refused(requests, i, device.ErrRange)
		}
	}
	return nil
}

func refused(requests []device.Request, i int, err error) error {
	r := &requests[i]
	return fmt.Errorf("request %d (%s of %d bytes at offset %d): %w", i, [...]string{"read", "write"}[r.Op], len(r.Local), r.Offset, err)
}

// locate appends the GPU of each request's local memory to gpus, or nothing if all is host memory.
func locate(locator *gpu.Locator, gpus []*gpu.Device, requests []device.Request) ([]*gpu.Device, error) {
	if !gpu.Loaded() {
		return gpus, nil
	}
	locator.Reset()
	found := false
	for i := range requests {
		var d *gpu.Device
		if b := requests[i].Local; len(b) > 0 {
			var err error
			if d, err = locator.Locate(b); err != nil {
				return gpus[:0], refused(requests, i, err)
			}
		}
		gpus, found = append(gpus, d), found || d != nil
	}
	if !found {
		return gpus[:0], nil
	}
	return gpus, nil
}

// nextGPU returns the GPU that holds the next local byte to cut, or nil for host memory.
func (w *work) nextGPU() *gpu.Device {
	if len(w.gpus) == 0 {
		return nil
	}
	return w.gpus[w.next.request]
}

// exhausted skips empty requests, and reports whether nothing is left to cut.
func (w *work) exhausted() bool {
	w.next = w.skipEmpty(w.next)
	return w.next.request == len(w.requests)
}

// skipEmpty returns the position of the first byte from at on, or that of the end.
func (w *work) skipEmpty(at position) position {
	for at.request < len(w.requests) && at.offset == len(w.requests[at.request].Local) {
		at = position{at.request + 1, 0}
	}
	return at
}

// longPull returns the size of the next slice if it can be a long pull (see maxLongPullBytes), or 0. The work must not be exhausted. A
// request is still cut into at least 8 slices, so that all lanes share it.
func (w *work) longPull() int {
	r := &w.requests[w.next.request]
	n := min(len(r.Local)/8, len(r.Local)-w.next.offset, maxLongPullBytes)
	if n <= maxSliceBytes || r.Op != device.Write || w.nextGPU() != nil || !region.Mappable(r.Key) {
		return 0
	}
	return n
}

// cut makes s a slice of the work's next bytes, at most limit of them. The work must not be exhausted.
func (w *work) cut(s *slice, limit int) {
	*s = slice{work: w, op: w.requests[w.next.request].Op, start: w.next, gpu: w.nextGPU()}
	most := maxEntries
	if limit == maxPeerSliceBytes {
		most = maxPeerParts
	}
	for s.bytes < limit && s.parts < most && !w.exhausted() && w.requests[w.next.request].Op == s.op && w.nextGPU() == s.gpu {
		n := min(len(w.requests[w.next.request].Local)-w.next.offset, limit-s.bytes)
		w.next.offset, s.bytes, s.parts = w.next.offset+n, s.bytes+n, s.parts+1
	}
	w.slices++
}

// clone returns a slice of the same bytes that is in no list.
func (s *slice) clone() slice {
	return slice{work: s.work, op: s.op, start: s.start, bytes: s.bytes, parts: s.parts, gpu: s.gpu, noPeer: s.noPeer, barred: s.barred}
}

// split moves the first bytes of s to front: at most limit, in at most maxEntries parts.
func (s *slice) split(front *slice, limit int) {
	*front = s.clone()
	front.bytes, front.parts = 0, 0
	s.each(func(request, offset int, local []byte) {
		if n := min(len(local), limit-front.bytes); n > 0 && front.parts < maxEntries {
			front.bytes, front.parts = front.bytes+n, front.parts+1
			s.start = position{request, offset + n}
		}
	})
	s.bytes, s.parts = s.bytes-front.bytes, 0
	s.each(func(int, int, []byte) { s.parts++ })
}

// each calls fn for the parts of a slice: the index of the request, the offset in it, and the local memory.
func (s *slice) each(fn func(request, offset int, local []byte)) {
	for at, left := s.start, s.bytes; left > 0; at = (position{at.request + 1, 0}) {
		if b := s.work.requests[at.request].Local[at.offset:]; len(b) > 0 {
			b = b[:min(len(b), left)]
			left -= len(b)
			fn(at.request, at.offset, b)
		}
	}
}

// appendEntries appends one entry for each part of the slice. The addresses of local memory are included only for a pull.
func (s *slice) appendEntries(entries []entry, pull bool) []entry {
	s.each(func(request, offset int, local []byte) {
		r := &s.work.requests[request]
		e := entry{key: r.Key, offset: r.Offset + uint64(offset), extent: uint64(len(r.Local) - offset), length: uint32(len(local))}
		if pull {
			e.source = cma.Addr(local)
		}
		entries = append(entries, e)
	})
	return entries
}

// addLocal adds the slice's local memory to list.
func (s *slice) addLocal(list *buffers) {
	s.each(func(_, _ int, local []byte) { list.add(local) })
}

// refused wraps err with a description of the request to which the given part of the slice belongs.
func (s *slice) refused(part int, err error) error {
	index := s.start.request
	s.each(func(request, _ int, _ []byte) {
		if part == 0 {
			index = request
		}
		part--
	})
	return refused(s.work.requests, index, err)
}

// sliceList is a queue of slices.
type sliceList struct{ head, tail *slice }

func (l *sliceList) push(s *slice) {
	s.next = nil
	if l.head == nil {
		l.head = s
	} else {
		l.tail.next = s
	}
	l.tail = s
}

// pop removes and returns the first slice, or nil if the list is empty.
func (l *sliceList) pop() *slice {
	s := l.head
	if s != nil {
		l.head = s.next
	}
	return s
}
