package rma

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/region"
)

// NewLocal returns the device.Remote for this process's own regions. Its queues copy inside Post.
func NewLocal(t *region.Table) device.Remote { return &local{table: t} }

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

func (l *local) perform(requests []device.Request) error {
	if l.closed.Load() {
		return device.ErrClosed
	}
	if err := check(requests); err != nil {
		return err
	}
	for i := range requests {
		r := &requests[i]
		for at := 0; at < len(r.Local); at += maxSliceBytes {
			if err := l.copyPart(r, at); err != nil {
				return refused(requests, i, err)
			}
		}
	}
	return nil
}

// copyPart moves at most maxSliceBytes of a request, so that Revoke does not wait for all of it.
func (l *local) copyPart(r *device.Request, at int) error {
	need := device.RemoteRead
	if r.Op == device.Write {
		need = device.RemoteWrite
	}
	l.table.RLock()
	defer l.table.RUnlock()
	b, err := l.table.Resolve(r.Key, r.Offset, uint64(len(r.Local)), need)
	if err != nil {
		return err
	}
	if end := min(at+maxSliceBytes, len(b)); r.Op == device.Write {
		copy(b[at:end], r.Local[at:end])
	} else {
		copy(r.Local[at:end], b[at:end])
	}
	return nil
}

type localQueue struct {
	local *local
	done  []device.Completion
	wake  func()
}

func (q *localQueue) Post(id uint64, requests []device.Request) {
	q.done = append(q.done, device.Completion{ID: id, Err: q.local.perform(requests)})
	q.Arm(q.wake)
}

func (q *localQueue) Poll(done []device.Completion) int {
	n := copy(done, q.done)
	q.done = slices.Delete(q.done, 0, n)
	return n
}

func (q *localQueue) Arm(wake func()) {
	if q.wake = wake; wake != nil && len(q.done) > 0 {
		q.wake = nil
		wake()
	}
}

func (q *localQueue) Drain(context.Context) error {
	q.done, q.wake = q.done[:0], nil
	return nil
}
