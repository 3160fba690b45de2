//go:build linux && cgo

package main

// #include "calls.h"
// #include <stdlib.h>
import "C"

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"time"
	"unsafe"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// callbackStore implements rendezvous.Store with the program's callbacks.
type callbackStore struct{ c C.serry_store }

// newStore checks the program's callbacks, and wraps them in a Store. It returns nil if s is NULL.
func newStore(s *C.serry_store) (rendezvous.Store, error) {
	if s == nil {
		return nil, nil
	}
	if s.get == nil || s.set == nil || s.compare_set == nil || s.add == nil {
		return nil, refuse(C.SERRY_ERR_ARGUMENT, "serry_store: get, set, compare_set and add must all be given")
	}
	return &callbackStore{*s}, nil
}

const (
	whyBytes = 512
	// waitSlice is how long one call of the get callback may wait. Between calls, Get checks whether its context has ended.
	waitSlice = 100 * time.Millisecond
	// lookEvery is the longest pause between two calls of a get callback that returns without waiting.
	lookEvery = 50 * time.Millisecond
)

// failed returns the error for a callback that has returned an error code, with the reason that it wrote to why.
func (s *callbackStore) failed(op, key string, code C.int, why *[whyBytes]C.char) error {
	text := C.GoString(&why[0])
	if text == "" {
		text = "no reason was given"
	}
	e := &rendezvous.Error{Store: "(the program's store)", Op: op, Key: key, Err: errors.New(text)}
	if code == C.SERRY_ERR_TIMEOUT {
		e.Err = errors.Join(e.Err, context.DeadlineExceeded)
	}
	return e
}

// value returns a copy of the bytes that a callback has passed to give, or nil if it has not called give. It frees the C copy.
func value(g *C.given) []byte {
	defer C.free(g.data)
	if g.some == 0 {
		return nil
	}
	return append([]byte{}, unsafe.Slice((*byte)(g.data), int(g.bytes))...)
}

// handed runs a callback that returns bytes through give, and returns those bytes and its code. The C copy is freed on the thread that
// allocated it, because C race detectors cannot see Go's synchronization, and would otherwise report a race.
func handed(call func(*C.given) C.int) ([]byte, C.int) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	var g C.given
	code := call(&g)
	return value(&g), code
}

func bytesOf(b []byte) (unsafe.Pointer, C.size_t) {
	return unsafe.Pointer(unsafe.SliceData(b)), C.size_t(len(b))
}

// keyOf returns key as a NUL-terminated string in Go memory.
func keyOf(key string) *C.char {
	return (*C.char)(unsafe.Pointer(unsafe.SliceData(append([]byte(key), 0))))
}

// Get implements rendezvous.Store. It calls the get callback until the key exists. The callback may wait for up to waitSlice, or return at
// once.
func (s *callbackStore) Get(ctx context.Context, key string) ([]byte, error) {
	k := keyOf(key)
	for pause := time.Millisecond; ; pause = min(2*pause, lookEvery) {
		if err := ctx.Err(); err != nil {
			return nil, &rendezvous.Error{Store: "(the program's store)", Op: "get", Key: key, Err: err}
		}
		var why [whyBytes]C.char
		begin := host.Nanotime()
		b, code := handed(func(g *C.given) C.int { return C.store_get(&s.c, k, C.int64_t(waitSlice), g, &why[0]) })
		if code == C.SERRY_OK {
			return b, nil
		} else if code != C.SERRY_ERR_TIMEOUT {
			return nil, s.failed("get", key, code, &why)
		}
		if time.Duration(host.Nanotime()-begin) < waitSlice/2 {
			select {
			case <-ctx.Done():
			case <-time.After(pause):
			}
		}
	}
}

// Set implements rendezvous.Store.
func (s *callbackStore) Set(_ context.Context, key string, value []byte) error {
	k := keyOf(key)
	var why [whyBytes]C.char
	p, n := bytesOf(value)
	if code := C.store_set(&s.c, k, p, n, &why[0]); code != C.SERRY_OK {
		return s.failed("set", key, code, &why)
	}
	return nil
}

// Wait implements rendezvous.Store.
func (s *callbackStore) Wait(ctx context.Context, keys ...string) error {
	for _, k := range keys {
		if _, err := s.Get(ctx, k); err != nil {
			return err
		}
	}
	return nil
}

// Add implements rendezvous.Store.
func (s *callbackStore) Add(_ context.Context, key string, delta int64) (int64, error) {
	k := keyOf(key)
	var why [whyBytes]C.char
	var sum C.int64_t
	if code := C.store_add(&s.c, k, C.int64_t(delta), &sum, &why[0]); code != C.SERRY_OK {
		return 0, s.failed("add", key, code, &why)
	}
	return int64(sum), nil
}

// CompareAndSet implements rendezvous.Store.
func (s *callbackStore) CompareAndSet(_ context.Context, key string, expected, desired []byte) ([]byte, error) {
	k := keyOf(key)
	var why [whyBytes]C.char
	e, en := bytesOf(expected)
	d, dn := bytesOf(desired)
	b, code := handed(func(g *C.given) C.int { return C.store_compare_set(&s.c, k, e, en, d, dn, g, &why[0]) })
	if code != C.SERRY_OK {
		return nil, s.failed("compare-and-set", key, code, &why)
	}
	return b, nil
}

// Close implements rendezvous.Store. It does nothing, because the program owns the store.
func (s *callbackStore) Close() error { return nil }

// invitations splits a comma-separated list of invitations, and checks each one.
func invitations(list string) (peers []string, err error) {
	for p := range strings.SplitSeq(list, ",") {
		p = strings.TrimSpace(p)
		if p == "" {
			continue
		}
		if _, err := pg.Invited(p); err != nil {
			return nil, refuse(C.SERRY_ERR_ARGUMENT, "%v", err)
		}
		peers = append(peers, p)
	}
	return peers, nil
}
