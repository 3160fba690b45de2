package rma

import (
	"cmp"
	"context"
	"runtime/debug"
	"slices"
	"sync/atomic"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/transport/region"
)

// NewLocal returns the device.Remote for this process's own regions. Its queues copy inside Post.
func NewLocal(t *region.Table) device.Remote { return &local{table: t} }

// local implements device.Remote for this process's own regions.
type local struct {
	table  *region.Table
	closed atomic.Bool
}

func (l *local) NewQueue() device.Queue { return &localQueue{local: l} }

func (l *local) Caps() device.Caps {
	return device.Caps{Name: "local", SharesMemory: true, OneSidedPut: true, OneSidedGet: true}
}

func (l *local) Close() error {
	l.closed.Store(true)
	return nil
}

func (l *local) Map(_ context.Context, key device.Key) ([]byte, func(), error) {
	l.table.RLock()
	defer l.table.RUnlock()
	span, err := l.table.Span(key)
	if err != nil {
		return nil, nil, err
	}
	if !span.Shared {
		return nil, nil, errNotMappable
	}
	segment, err := mapAgain(span.FD)
	if err != nil {
		return nil, nil, err
	}
	return segment.Bytes()[:len(span.Bytes):len(span.Bytes)], func() { _ = segment.Close() }, nil
}

func (q *localQueue) perform(requests []device.Request) (err error) {
	if q.local.closed.Load() {
		return device.ErrClosed
	}
	if err := check(requests); err != nil {
		return err
	}
	if q.gpus, err = locate(&q.locator, q.gpus[:0], requests); err != nil {
		return err
	}
	w := &q.work
	*w = work{requests: requests, gpus: q.gpus}
	defer func() { w.requests = nil }()
	for s := &q.slice; err == nil && !w.exhausted(); {
		limit := maxSliceBytes
		if w.nextGPU() != nil {
			limit = maxPeerSliceBytes
		}
		w.cut(s, limit)
		err = q.copySlice(s)
	}
	return err
}

// copySlice copies one slice. It holds the table's lock only for that slice, so that Revoke does not wait for a whole Post.
func (q *localQueue) copySlice(s *slice) (err error) {
	defer region.CatchFault(debug.SetPanicOnFault(true), &err)
	table := q.local.table
	table.RLock()
	defer table.RUnlock()
	s.each(func(request, offset int, local []byte) {
		if err != nil {
			return
		}
		r := &s.work.requests[request]
		b, refusal := table.Resolve(r.Key, r.Offset, uint64(len(r.Local)), device.RemoteRead<<s.op)
		if refusal != nil {
			err = refused(s.work.requests, request, refusal)
			return
		}
		dst, src := local, b[offset:][:len(local)]
		if s.op == device.Write {
			dst, src = src, dst
		}
		q.copier.Copy(cmp.Or(s.gpu, table.GPU(r.Key)), dst, src)
	})
	return cmp.Or(err, q.copier.Wait())
}

// localQueue is the device.Queue of a local. All of its work completes inside Post.
type localQueue struct {
	local *local
	done  []device.Completion
	wake  func()

	// Scratch space of Post.
	gpus    []*gpu.Device
	locator gpu.Locator
	work    work
	slice   slice
	copier  gpucopy.Copier
}

func (q *localQueue) Post(id uint64, requests []device.Request) {
	q.done = append(q.done, device.Completion{ID: id, Err: q.perform(requests)})
	q.Arm(q.wake)
}

func (q *localQueue) Poll(done []device.Completion) int {
	n := copy(done, q.done)
	q.done = slices.Delete(q.done, 0, n)
	return n
}

func (q *localQueue) Arm(wake func()) {
	q.wake = wake
	if wake != nil && len(q.done) > 0 {
		q.wake = nil
		wake()
	}
}

func (q *localQueue) Drain(context.Context) error {
	q.done, q.wake = q.done[:0], nil
	return nil
}
