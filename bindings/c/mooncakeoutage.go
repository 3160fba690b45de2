//go:build linux && cgo

package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/store"
)

const (
	// outageTime is how long the master may be silent before the calls of mooncake.store fail. An inference engine is better off
	// recomputing than waiting in every request.
	outageTime = 5 * time.Second
	// usualSilence is two periods of the client's heartbeat. Longer silence is measured in ticks of the watcher and not by the clock, so
	// that a process that was suspended does not blame the master.
	usualSilence = 2 * time.Second
	outageTick   = 250 * time.Millisecond
)

var errMasterLost = fmt.Errorf("%w: the master has not answered for %v", store.ErrUnavailable, outageTime)

// outage ends the running calls of a store whose master has died or hangs, and refuses new ones until it answers again.
type outage struct {
	silence func() time.Duration
	calls   atomic.Pointer[callContext]
	stop    context.CancelFunc
}

// callContext is shared by all calls between two outages.
type callContext struct {
	ctx    context.Context
	cancel context.CancelFunc
}

func newCallContext() *callContext {
	ctx, cancel := context.WithCancel(context.Background())
	return &callContext{ctx, cancel}
}

// watchForOutages starts a goroutine, which runs until stop is called.
func watchForOutages(silence func() time.Duration) *outage {
	ctx, stop := context.WithCancel(context.Background())
	o := &outage{silence: silence, stop: stop}
	o.calls.Store(newCallContext())
	go o.watch(ctx)
	return o
}

func (o *outage) watch(ctx context.Context) {
	defer bug.Caught()
	for silent := usualSilence; ctx.Err() == nil; time.Sleep(outageTick) {
		calls := o.calls.Load() // load first, so that a context renewed after the check below is not cancelled
		if o.silence() < usualSilence {
			silent = usualSilence
			continue
		}
		silent += outageTick
		if silent >= outageTime {
			calls.cancel()
		}
	}
}

// context returns the context for a call. During an outage that context is already cancelled.
func (o *outage) context() context.Context {
	calls := o.calls.Load()
	if calls.ctx.Err() != nil && o.silence() < usualSilence {
		o.calls.CompareAndSwap(calls, newCallContext())
		calls = o.calls.Load()
	}
	return calls.ctx
}
