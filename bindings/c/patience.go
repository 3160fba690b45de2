//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
)

// patience is the context.Context of a call from C. It ends at its deadline, if it has one, or when the program's interrupt callback asks
// for that. The callback must run on the waiting thread, so Err calls it. Package pg polls Err ten times a second while it waits.
type patience struct {
	end    int64 // the deadline, by host.Nanotime, or 0 for none
	next   int64 // when Err next calls the interrupt callback
	err    error
	done   chan struct{}
	closer *time.Timer
	values context.Context // supplies the context's values; may be nil
}

// askEvery is how often a waiting call runs the program's interrupt callback.
const askEvery = 100 * time.Millisecond

// askAfter is the least time between two runs of the callback. It is shorter than askEvery, so that a poll which comes
// a little early is not skipped.
const askAfter = askEvery * 9 / 10

// check is the program's interrupt callback, or nil if it has set none.
var check atomic.Pointer[C.check_call]

// forever is a duration that never ends in practice, and can be added to the clock without overflow.
const forever = 1 << 62

// within returns the context for a call that waits for at most d. The caller must call its method stop.
func within(d time.Duration) *patience {
	d = min(d, forever)
	p := &patience{end: host.Nanotime() + int64(d), done: make(chan struct{})}
	p.closer = time.AfterFunc(d, func() { close(p.done) })
	return p
}

func (p *patience) stop() { p.closer.Stop() }

// Deadline implements context.Context.
func (p *patience) Deadline() (t time.Time, ok bool) {
	if p.end == 0 {
		return t, false
	}
	return time.Now().Add(time.Duration(p.end - host.Nanotime())), true
}

// Done implements context.Context. The channel closes only at the deadline. To notice an interrupt, a waiter must poll Err: see Every.
func (p *patience) Done() <-chan struct{} { return p.done }

// Err implements context.Context.
func (p *patience) Err() error {
	if p.end == 0 && check.Load() == nil {
		return nil
	}
	now := host.Nanotime()
	switch {
	case p.end != 0 && now >= p.end: // checked before any write to p, because a timer's goroutine may call Err too
		return context.DeadlineExceeded
	case p.err != nil:
		return p.err
	case p.next == 0:
		p.next = now + int64(askAfter)
	case now >= p.next:
		p.next = now + int64(askAfter)
		if f := check.Load(); f != nil && C.call_check(*f) != 0 {
			p.err = errInterrupted
		}
	}
	return p.err
}

// Value implements context.Context.
func (p *patience) Value(key any) any {
	if p.values == nil {
		return nil
	}
	return p.values.Value(key)
}

// AfterFunc lets package context propagate the deadline to derived contexts without a goroutine.
func (p *patience) AfterFunc(f func()) (stop func() bool) {
	return time.AfterFunc(time.Duration(p.end-host.Nanotime()), f).Stop
}

// Every implements pg.Asked. It makes waits that block on the Done channel poll Err too, as waits on shared memory do.
func (p *patience) Every() time.Duration { return askEvery }

//export goSetInterrupt
func goSetInterrupt(f C.check_call) {
	if f == nil {
		check.Store(nil)
	} else {
		check.Store(&f)
	}
}
