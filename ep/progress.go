package ep

import (
	"sync"
	"sync/atomic"
	"time"
)

const (
	// overlapGap is how long a program must stay away from a started half to count as overlapping work with it.
	overlapGap = 300 * time.Microsecond
	// eagerCalls is the number of calls that wake the goroutine after such a gap.
	eagerCalls = 32
	// watchEvery is how often the goroutine looks for work if no call wakes it.
	watchEvery = 20 * time.Millisecond
	// idleWatches is how often it must find the Buffer unused before it ends.
	idleWatches = 10
)

// activity is what the exchanges in flight need next. A higher value is more urgent.
type activity uint8

const (
	idle     activity = iota // nothing is in flight
	watching                 // the peers need nothing, unless a rank is lost
	waiting                  // the peers need steps that must wait for the network or for other ranks
	moving                   // another step may follow at once
)

// progress is the lock of a Buffer from New, and the goroutine that serves its exchanges while the program is
// elsewhere. The program's calls always go first. A Buffer from Open has a nil progress, which does nothing.
//
// Waking a thread would slow a small blocking step, and C and Python make such a step from the same calls as an
// overlapped one. So a call wakes the goroutine only if the program has recently overlapped work with a step.
type progress struct {
	groups  *privateGroups
	callers atomic.Int32 // the calls that hold mu, or wait for it
	wakeup  chan struct{}

	mu      sync.Mutex // guards the fields below, the bufferCore, and the steps with an exchange in flight
	running bool
	unused  int       // how often the goroutine has been idle since the last exchange
	eager   int       // the number of calls that will still wake it
	leftAt  time.Time // when the last call returned, if the peers needed steps then
}

// enter begins a call of the program. It waits for at most one step of the goroutine.
func (p *progress) enter() {
	if p == nil {
		return
	}
	p.callers.Add(1)
	p.mu.Lock()
	if !p.leftAt.IsZero() && time.Since(p.leftAt) > overlapGap {
		p.eager = eagerCalls
	}
}

// leave ends a call, and hands the exchanges in flight to the goroutine.
func (p *progress) leave() {
	if p == nil {
		return
	}
	next, wake := p.groups.handOver(), false
	p.leftAt = time.Time{}
	if next == waiting {
		p.leftAt, wake, p.eager = time.Now(), p.eager > 0, max(p.eager-1, 0)
	}
	start := next != idle && !p.running
	if next != idle {
		p.running, p.unused = true, 0
	}
	p.mu.Unlock()
	p.callers.Add(-1)
	if start {
		p.groups.dispatch.g.Internal(portKey).InBackground(p.run)
	} else if wake {
		select {
		case p.wakeup <- struct{}{}:
		default:
		}
	}
}

// run is the goroutine. It ends when it is idle, so that a Buffer that is dropped without Close can be collected.
func (p *progress) run() {
	timer := time.NewTimer(watchEvery)
	defer timer.Stop()
	changed := func() bool {
		next, _ := p.step()
		return next != waiting
	}
	for {
		switch next, queue := p.step(); {
		case next == moving:
		case next == waiting:
			queue.g.Internal(portKey).Sleep(changed)
		case next == idle && p.retire():
			return
		default:
			timer.Reset(watchEvery)
			select {
			case <-p.wakeup:
			case <-timer.C:
			}
		}
	}
}

func (p *progress) tryLock() bool { return p.callers.Load() == 0 && p.mu.TryLock() }

// step calls privateGroups.serve, unless the program is in a call.
func (p *progress) step() (activity, *exchangeQueue) {
	if !p.tryLock() {
		return watching, nil
	}
	defer p.mu.Unlock()
	return p.groups.serve()
}

// retire counts an idle turn, and reports whether the goroutine must end.
func (p *progress) retire() bool {
	if !p.tryLock() {
		return false
	}
	defer p.mu.Unlock()
	p.unused++
	p.running = p.unused < idleWatches && !p.groups.core.closed
	return !p.running
}
