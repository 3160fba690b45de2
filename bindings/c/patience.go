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

// patience is the context of a call from C. It ends at its deadline, if it has one, or when the program's interrupt check says
// so, which is asked on the thread that waits: where pg looks at Err, which it does ten times a second.
type patience struct {
	end    int64 // by host.Nanotime; 0: none
	next   int64 // when to ask again
	err    error
	done   chan struct{}
	closer *time.Timer
	values context.Context // or nil
}

// askEvery is how often a waiting call asks.
const askEvery = 100 * time.Millisecond

// check is what the program wants to be asked; nil: nothing.
var check atomic.Pointer[C.check_call]

// forever is long enough, and can be added to the clock.
const forever = 1 << 62

// within is the context of a call that waits at most d. It must be stopped.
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

// Done implements context.Context. It does not tell of an interrupt: see Every.
func (p *patience) Done() <-chan struct{} { return p.done }

// Err implements context.Context.
func (p *patience) Err() error {
	if p.end == 0 && check.Load() == nil {
		return nil
	}
	now := host.Nanotime()
	switch {
	case p.end != 0 && now >= p.end: // before anything is written: a timer may ask too
		return context.DeadlineExceeded
	case p.err != nil:
		return p.err
	case p.next == 0:
		p.next = now + int64(askEvery)
	case now >= p.next:
		p.next = now + int64(askEvery)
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

// AfterFunc is how package context learns of the end without a goroutine.
func (p *patience) AfterFunc(f func()) (stop func() bool) {
	return time.AfterFunc(time.Duration(p.end-host.Nanotime()), f).Stop
}

// Every makes who waits for something else than shared memory ask as often.
func (p *patience) Every() time.Duration { return askEvery }

//export goSetInterrupt
func goSetInterrupt(f C.check_call) {
	if f == nil {
		check.Store(nil)
	} else {
		check.Store(&f)
	}
}
