//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
	"unsafe"

	"github.com/serry-project/serry/transfer"
)

// peer is the object behind a serry_peer handle, which its engine owns.
type peer struct {
	*transfer.Peer
	engine *engine
}

// batch is the object behind a serry_batch handle, which its engine owns.
type batch struct {
	*transfer.Batch
	engine *engine
}

//export goEngineConnect
func goEngineConnect(id C.serry_engine, name C.text_in, timeout C.int64_t, to *C.serry_peer, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	x, err := lookup[*engine](id, errEngine)
	if err = first(err, given("serry_engine_connect", "name", name), given("serry_engine_connect", "peer", to)); err != nil {
		return outcome(e, err)
	}
	var handle uint64
	p, err := bounded(timeoutOr(timeout, engineTimeout), func(ctx context.Context) (*transfer.Peer, error) { return x.Connect(ctx, C.GoString(name)) })
	if err == nil {
		handle, err = x.owned.add(&peer{p, x})
	}
	*to = C.serry_peer(handle)
	return outcome(e, err)
}

//export goEnginePeerFree
func goEnginePeerFree(id C.serry_peer) {
	if p, ok := get[*peer](uint64(id)); ok {
		p.engine.owned.remove(uint64(id))
	}
}

//export goEngineRegions
func goEngineRegions(id C.serry_peer, timeout C.int64_t, to **C.serry_region, count *C.uint32_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	p, err := lookup[*peer](id, errPeer)
	if err = first(err, given("serry_engine_regions", "regions", to), given("serry_engine_regions", "count", count)); err != nil {
		return outcome(e, err)
	}
	*to, *count = nil, 0
	regions, err := bounded(timeoutOr(timeout, engineTimeout), p.Regions)
	if err != nil {
		return outcome(e, err)
	}
	at := len(regions) * C.sizeof_serry_region // the names follow the array
	size := at
	for _, r := range regions {
		size += len(r.Name) + 1
	}
	block := C.memory_for(C.size_t(size))
	if block == nil {
		return outcome(e, refuse(C.SERRY_ERR_MEMORY, "serry_engine_regions: cannot allocate %d bytes", size))
	}
	*to, *count = (*C.serry_region)(block), C.uint32_t(len(regions))
	for i, r := range regions {
		name := (*C.char)(unsafe.Add(block, at))
		at += int(text(name, C.size_t(size-at), r.Name))
		unsafe.Slice(*to, len(regions))[i] = C.serry_region{key: keyToC(r.Key), address: C.uint64_t(r.Addr), bytes: C.uint64_t(r.Size), name: name}
	}
	return C.SERRY_OK
}

//export goEngineNotify
func goEngineNotify(id C.serry_peer, message C.bytes_in, bytes C.size_t, timeout C.int64_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	p, err := lookup[*peer](id, errPeer)
	b, bad := notificationAt(unsafe.Pointer(message), C.uint64_t(bytes))
	if err = first(err, bad); err == nil {
		_, err = bounded(timeoutOr(timeout, engineTimeout), func(ctx context.Context) (any, error) { return nil, p.Notify(ctx, b) })
	}
	return outcome(e, err)
}

// notificationAt checks a notification in the program's memory, and returns a copy of it.
func notificationAt(data unsafe.Pointer, bytes C.uint64_t) ([]byte, error) {
	b, ok := bytesAt(data, bytes)
	switch {
	case bytes > transfer.MaxNotification:
		return nil, refuse(C.SERRY_ERR_ARGUMENT, "a notification has at most %d bytes, not %d", transfer.MaxNotification, bytes)
	case !ok:
		return nil, badRange("the notification", data, bytes)
	}
	return slices.Clone(b), nil
}

// requestsOf appends the requests of a serry_transfer to requests.
func requestsOf(function string, in C.transfer_in, requests []transfer.Request) (_ []transfer.Request, o transfer.BatchOptions, err error) {
	t, err := read(in)
	if err = first(err, given(function, "transfer", in)); err != nil {
		return requests, o, err
	}
	if t.count == 0 || t.count > transfer.MaxBatch {
		return requests, o, refuse(C.SERRY_ERR_ARGUMENT, "%s: a batch has 1 to %d requests, not %d", function, transfer.MaxBatch, t.count)
	}
	o = transfer.BatchOptions{Timeout: time.Duration(t.timeout), UnregisteredLocal: t.unregistered_local != 0, Stream: uintptr(t.stream)}
	o.Notification, err = notificationAt(t.notification, C.uint64_t(t.notification_bytes))
	if err = first(err, given(function, "requests", t.requests)); err != nil {
		return requests, o, err
	}
	requests = slices.Grow(requests, int(t.count))
	for i, r := range unsafe.Slice(t.requests, t.count) {
		local, ok := bytesAt(r.local, r.bytes)
		if !ok {
			return requests, o, badRange(fmt.Sprintf("%s: request %d", function, i), r.local, r.bytes)
		}
		op := transfer.Read
		if r.op == C.SERRY_WRITE {
			op = transfer.Write
		} else if r.op != C.SERRY_READ {
			return requests, o, refuse(C.SERRY_ERR_ARGUMENT, "%s: request %d: op is %d; want SERRY_READ or SERRY_WRITE", function, i, r.op)
		}
		requests = append(requests, transfer.Request{Op: op, Key: keyFromC(r.key), Offset: uint64(r.offset), Local: local})
	}
	return requests, o, nil
}

var requestPool = sync.Pool{New: func() any { return new([]transfer.Request) }}

//export goEngineTransfer
func goEngineTransfer(id C.serry_peer, in C.transfer_in, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	p, err := lookup[*peer](id, errPeer)
	if err != nil {
		return outcome(e, err)
	}
	pooled := requestPool.Get().(*[]transfer.Request)
	requests, o, err := requestsOf("serry_engine_transfer", in, (*pooled)[:0])
	defer func() {
		clear(requests)
		*pooled = requests
		requestPool.Put(pooled)
	}()
	if err != nil {
		return outcome(e, err)
	}
	if check.Load() == nil {
		return outcome(e, p.Transfer(context.Background(), requests, o))
	}
	b, err := p.Submit(requests, o)
	if err != nil {
		return outcome(e, err)
	}
	if ended, err := await(b, forever); ended {
		return outcome(e, err)
	}
	err = b.Cancel()
	if errors.Is(err, transfer.ErrCanceled) {
		err = fmt.Errorf("%w: %w", errInterrupted, err)
	}
	return outcome(e, err)
}

// await waits for a batch. If the batch ends, await returns true and the batch's error. If the wait times out or is interrupted first, it
// returns false and that reason.
func await(b *transfer.Batch, timeout time.Duration) (ended bool, err error) {
	p := within(timeout)
	defer p.stop()
	ask := time.NewTicker(askEvery)
	defer ask.Stop()
	for {
		if ended, err := b.Poll(); ended {
			return true, err
		}
		if err := p.Err(); err != nil {
			return false, err
		}
		select {
		case <-b.Done():
		case <-p.Done():
		case <-ask.C:
		}
	}
}

// batchOutcome is like outcome, but reports a batch's own timeout as SERRY_ERR_LATE, to distinguish it from a wait that timed out.
func batchOutcome(e *C.serry_error, err error) C.int {
	if errors.Is(err, transfer.ErrTimeout) {
		err = late{err}
	}
	return outcome(e, err)
}

//export goEngineSubmit
func goEngineSubmit(id C.serry_peer, in C.transfer_in, to *C.serry_batch, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	p, err := lookup[*peer](id, errPeer)
	if err = first(err, given("serry_engine_submit", "batch", to)); err != nil {
		return outcome(e, err)
	}
	*to = 0
	requests, o, err := requestsOf("serry_engine_submit", in, nil)
	if err != nil {
		return outcome(e, err)
	}
	b := &batch{engine: p.engine}
	if b.Batch, err = p.Submit(requests, o); err != nil {
		return outcome(e, err)
	}
	handle, err := p.engine.owned.add(b)
	*to = C.serry_batch(handle)
	if err != nil {
		err = errors.Join(err, b.Cancel())
	}
	return outcome(e, err)
}

//export goEngineWait
func goEngineWait(id C.serry_batch, timeout C.int64_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	b, err := lookup[*batch](id, errBatch)
	if err != nil {
		return outcome(e, err)
	}
	wait := timeoutOr(timeout, forever)
	if timeout < 0 {
		wait = 0
	}
	ended, err := await(b.Batch, wait)
	if errors.Is(err, context.DeadlineExceeded) && !ended {
		err = refuse(C.SERRY_ERR_TIMEOUT, "the batch has not ended after %v; wait again or cancel it", wait)
	}
	return batchOutcome(e, err)
}

//export goEnginePoll
func goEnginePoll(id C.serry_batch, done *C.int, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	b, err := lookup[*batch](id, errBatch)
	if missing := given("serry_engine_poll", "done", done); missing != nil {
		return outcome(e, missing)
	}
	ended := true
	if err == nil {
		ended, err = b.Poll()
	}
	*done = C.int(flag(ended))
	return batchOutcome(e, err)
}

//export goEngineCancel
func goEngineCancel(id C.serry_batch, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	b, err := lookup[*batch](id, errBatch)
	if err == nil {
		err = b.Cancel()
	}
	return batchOutcome(e, err)
}

//export goEngineBatchFree
func goEngineBatchFree(id C.serry_batch) {
	var code C.int
	defer caught(&code, nil)
	if b, ok := get[*batch](uint64(id)); ok {
		_ = b.Cancel()
		b.engine.owned.remove(uint64(id))
	}
}
