//go:build linux && cgo

package main

import (
	"sync"
	"sync/atomic"
)

// table maps the numeric handles that C holds to Go objects. A handle has a serial number in its upper 44 bits, and a table index (its
// place) in the lower 20. Handles are never reused, so a stale one finds nothing. mu serializes add and remove, and get takes no lock.
type table struct {
	mu     sync.Mutex
	serial uint64
	free   []uint64 // places that can be reused
	next   uint64   // the first place that has never been used
	blocks [1 << (placeBits - blockBits)]atomic.Pointer[block]
}

const (
	placeBits = 20
	blockBits = 10
)

type (
	// block is a part of the table, which is allocated when its first place is used.
	block [1 << blockBits]atomic.Pointer[held]
	// held is an entry of the table. It is immutable.
	held struct {
		number uint64
		thing  any
	}
)

var handles table

// add returns a new handle for thing, or 0 if the table is full.
func (t *table) add(thing any) uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	place := t.next
	if n := len(t.free); n > 0 {
		place, t.free = t.free[n-1], t.free[:n-1]
	} else if place == 1<<placeBits {
		return 0
	} else {
		t.next++
	}
	b := t.blocks[place>>blockBits].Load()
	if b == nil {
		b = new(block)
		t.blocks[place>>blockBits].Store(b)
	}
	t.serial++
	h := &held{t.serial<<placeBits | place, thing}
	b[place&(1<<blockBits-1)].Store(h)
	return h.number
}

func (t *table) at(number uint64) *atomic.Pointer[held] {
	place := number & (1<<placeBits - 1)
	if b := t.blocks[place>>blockBits].Load(); b != nil {
		return &b[place&(1<<blockBits-1)]
	}
	return nil
}

// remove invalidates a handle, and reports whether it was valid.
func (t *table) remove(number uint64) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.at(number)
	if p == nil {
		return false
	}
	if h := p.Load(); h == nil || h.number != number {
		return false
	}
	p.Store(nil)
	t.free = append(t.free, number&(1<<placeBits-1))
	return true
}

// get returns the object behind a handle. ok is false if the handle is invalid, or if the object is not a T.
func get[T any](number uint64) (thing T, ok bool) {
	if p := handles.at(number); p != nil {
		if h := p.Load(); h != nil && h.number == number {
			thing, ok = h.thing.(T)
		}
	}
	return thing, ok
}
