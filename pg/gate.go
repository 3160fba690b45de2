package pg

import (
	"sync"
	"sync/atomic"
)

// admissionGate stops the program in a Boundary while joiners are admitted. The event loop writes into it what the membership protocol
// asks for, and the callers of Boundary, Admit and Named read it. An admission passes through it in four steps:
//
//  1. hold(0): joiners are waiting. The caller stops in its next Boundary, until the leader has chosen one.
//  2. hold(n): the leader has chosen Boundary n. A caller in an earlier one continues.
//  3. check(n) tells the caller to complete its operations and report that it is ready. From then on the view may change at any time.
//  4. install or release lets the caller continue, with or without the joiners.
//
// Step 3 and World.Named exclude each other, because an agreement on a named group must not span an admission (see registry).
//
// mu guards the fields below it. holding changes only under mu, and is atomic so that a Boundary without joiners takes no lock.
type admissionGate struct {
	holding atomic.Bool  // between steps 1 and 4
	waiters atomic.Int32 // callers that the gate is holding up; they do not count as late

	postponed atomic.Bool // a hold has ended without an admission, and none has happened since
	warned    atomic.Bool // since the last admission, about steps in flight

	onlyIfQuiet atomic.Bool // see epPort.AdmitOnlyIfQuiet

	mu       sync.Mutex
	holdAt   uint64 // the Boundary to stop in; 0: the next one
	joiners  Set    // the ranks that the joiners ask for
	holds    uint64 // counts the calls of hold; each needs a new report, since it may come from a new leader
	ready    bool   // step 3 has happened, and step 4 has not
	blockers int    // callers in Named

	lastBoundary uint64 // of the last admission
	lastAdmitted []int  // its ranks

	changed chan struct{} // closed by the next update; nil if no caller has asked for it
}

// update runs f under the lock, and wakes the callers that wait for a change.
func (a *admissionGate) update(f func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	f()
	if a.changed != nil {
		close(a.changed)
		a.changed = nil
	}
}

func (a *admissionGate) wake()            { a.update(func() {}) }
func (a *admissionGate) isHolding() bool  { return a.holding.Load() }
func (a *admissionGate) beginWait()       { a.waiters.Add(1) }
func (a *admissionGate) endWait()         { a.waiters.Add(-1) }
func (a *admissionGate) hasWaiters() bool { return a.waiters.Load() > 0 }

// hold stops the caller in the given Boundary, or in the next one if that is 0.
func (a *admissionGate) hold(boundary uint64, joiners Set) {
	a.update(func() {
		a.holdAt, a.joiners = boundary, joiners
		a.holds++
		a.holding.Store(true)
	})
}

// release ends the hold without an admission.
func (a *admissionGate) release() {
	a.update(func() {
		a.holdAt, a.ready = 0, false
		a.postponed.Store(true)
		a.holding.Store(false)
	})
}

// install ends the hold, and records the ranks that were admitted.
func (a *admissionGate) install(boundary uint64, admitted []int) {
	a.update(func() {
		a.lastBoundary, a.lastAdmitted, a.holdAt, a.ready = boundary, admitted, 0, false
		a.postponed.Store(false)
		a.warned.Store(false)
		a.holding.Store(false)
	})
}

// check tells a caller in Boundary n what to do. If changed is nil, it may continue. Otherwise it waits for changed and checks again.
// If hold is not 0, it must first report that it is ready, once for each value of hold.
func (a *admissionGate) check(n uint64) (changed <-chan struct{}, hold uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.holding.Load() || (a.holdAt != 0 && n < a.holdAt) {
		a.ready = false // any report was for a Boundary that the leader has given up
		return nil, 0
	}
	if a.changed == nil {
		a.changed = make(chan struct{})
	}
	if a.holdAt != 0 && n >= a.holdAt && a.blockers == 0 {
		hold, a.ready = a.holds, true
	}
	return a.changed, hold
}

// pass undoes step 3 for a caller that goes on without having reported.
func (a *admissionGate) pass() { a.update(func() { a.ready = false }) }

// isCurrent reports whether a hold that check has returned is still in force.
func (a *admissionGate) isCurrent(hold uint64) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.holding.Load() && a.holds == hold
}

// boundary returns the Boundary that the leader has chosen, or 0 if there is none.
func (a *admissionGate) boundary() uint64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.holding.Load() {
		return 0
	}
	return a.holdAt
}

// waitingJoiners returns the ranks that joiners are asking for.
func (a *admissionGate) waitingJoiners() Set {
	if !a.holding.Load() {
		return Set{}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.joiners
}

// admittedAt returns the ranks of the last admission if it happened at Boundary n, and nil otherwise.
func (a *admissionGate) admittedAt(n uint64) []int {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.lastBoundary != n {
		return nil
	}
	return a.lastAdmitted
}

// tryBlock prevents admissions until unblock. It fails if this process may already have reported that it is ready for one.
func (a *admissionGate) tryBlock() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.ready {
		a.blockers++
	}
	return !a.ready
}

// isBlocked reports whether a caller is in Named.
func (a *admissionGate) isBlocked() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.blockers > 0
}

func (a *admissionGate) unblock() { a.update(func() { a.blockers-- }) }

// boundaryCounter numbers the Boundaries, so that the same point of the program has the same number on all members. A call of Boundary
// or Admit normally enters a new one. The three flags mark the cases in which it repeats the last one, and any operation clears them.
//
// A joiner's first Boundary is the one at which it was admitted. A joiner whose step begins with Boundary would otherwise count one
// more than the other ranks for ever.
//
// The program's goroutines write it, and the event loop reads the count.
type boundaryCounter struct {
	entered    atomic.Uint64
	iterations atomic.Uint64 // counts the Boundaries and admissions, but not the polls of Admit
	justJoined atomic.Bool   // this process has called nothing since its admission
	inAdmit    atomic.Bool   // Admit was called, and no operation since
	failed     atomic.Bool   // the last call was a Boundary that returned an error
}

func (b *boundaryCounter) count() uint64         { return b.entered.Load() }
func (b *boundaryCounter) setCount(n uint64)     { b.entered.Store(n) }
func (b *boundaryCounter) setJustJoined()        { b.justJoined.Store(true) }
func (b *boundaryCounter) setFailed(failed bool) { b.failed.Store(failed) }

// takeJustJoined reports, at most once, that this process has called nothing since its admission.
func (b *boundaryCounter) takeJustJoined() bool {
	return b.justJoined.Load() && b.justJoined.Swap(false)
}

// enterBoundary returns the number for a call of Boundary, and whether the call repeats the last one.
func (b *boundaryCounter) enterBoundary() (n uint64, again bool) {
	n, again = b.entered.Load(), b.failed.Swap(false)
	if !again {
		n = b.entered.Add(1)
		b.iterations.Add(1)
	}
	return n, again
}

// enterAdmit is enterBoundary for a call of Admit.
func (b *boundaryCounter) enterAdmit() (n uint64, again bool) {
	again = b.inAdmit.Swap(true) || b.takeJustJoined()
	b.failed.Store(false)
	n = b.entered.Load()
	if !again {
		n = b.entered.Add(1)
	}
	return n, again
}

// moveOn records that the program has left its last Boundary. Every operation calls it, so it avoids needless stores.
func (b *boundaryCounter) moveOn() {
	if b.justJoined.Load() {
		b.justJoined.Store(false)
	}
	if b.inAdmit.Load() {
		b.inAdmit.Store(false)
	}
	if b.failed.Load() {
		b.failed.Store(false)
	}
}
