package catalog

// retryStep is how many waiting objects a backlog tries again at a time.
const retryStep = 1024

// outcome is the result of an attempt to start copies, from best to worst. An eviction waits for an offload whose outcome is below stalled.
type outcome uint8

const (
	started    outcome = iota // the copies have started, or none were needed
	blocked                   // the running copies must end first
	unsettled                 // the object's round must settle first
	stalled                   // the owner of the source or of the target does not answer
	impossible                // no segment can take it now
)

// backlog is a queue of the objects that need one kind of copy. It has no limit: an object leaves it only when its copies have started, or
// when it is no longer complete. An object is in it at most once, and one that cannot be copied now does not hold up the others.
type backlog struct {
	member  flags    // the flag that is set on the objects in this backlog
	ready   []handle // the objects to try next, in order
	waiting []handle // the objects whose last attempt has failed
	added   int      // the number of objects added since the last retry
}

func (b *backlog) push(id ref, o *object) {
	if o.flags&b.member == 0 {
		o.flags, b.ready, b.added = o.flags|b.member, append(b.ready, handle{id, o.version}), b.added+1
	}
}

// pump calls try on a bounded number of ready objects, and stops at the first one that is blocked.
func (b *backlog) pump(x *index, try func(ref) outcome) {
	for n := 0; n < scanStep && len(b.ready) > 0; n++ {
		h, result := b.ready[0], started
		o := x.objects.At(h.id)
		member := o.version == h.version && o.flags&b.member != 0 // false if the object was freed
		if member && o.state == complete {
			result = try(h.id)
		}
		switch {
		case result == blocked:
			return
		case result != started:
			b.waiting = append(b.waiting, h)
		case member:
			o.flags &^= b.member
		}
		b.ready = b.ready[1:]
	}
}

// retry makes some waiting objects ready again. It moves more than were added since the last call, so that entries of removed objects
// cannot pile up.
func (b *backlog) retry() {
	if len(b.ready) < scanStep+b.added {
		n := min(len(b.waiting), retryStep+2*b.added)
		b.ready, b.waiting = append(b.ready, b.waiting[:n]...), b.waiting[n:]
	}
	b.added = 0
}

// wake makes all waiting objects ready.
func (b *backlog) wake() { b.ready, b.waiting = append(b.ready, b.waiting...), nil }
