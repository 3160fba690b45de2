package catalog

// retryStep is how many waiting objects a backlog tries again at a time.
const retryStep = 1024

// outcome is that of an attempt to start copies. An eviction waits for those before stalled.
type outcome uint8

const (
	started    outcome = iota // or there was nothing to do
	blocked                   // the running copies must end first
	unsettled                 // the object's round must settle first
	stalled                   // the owner of the source or of the target does not answer
	impossible                // no segment can take it now
)

// backlog is the objects that need one kind of copy. It has no limit: an object leaves it only when its copies have started, or when
// it is no longer complete. An object is in it at most once, and one that cannot be copied now does not hold up the others.
type backlog struct {
	member  flags    // marks its objects
	ready   []handle // in the order in which they are tried
	waiting []handle // their last attempt has failed
	added   int      // since the last retry
}

func (b *backlog) push(id ref, o *object) {
	if o.flags&b.member == 0 {
		o.flags, b.ready, b.added = o.flags|b.member, append(b.ready, handle{id, o.version}), b.added+1
	}
}

// pump tries a bounded number of objects, until one is blocked.
func (b *backlog) pump(x *index, try func(ref) outcome) {
	for n := 0; n < scanStep && len(b.ready) > 0; n++ {
		h, result := b.ready[0], started
		o := x.objects.At(h.id)
		member := o.version == h.version && o.flags&b.member != 0 // otherwise it was freed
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

// retry makes some waiting objects ready. They are more than were added, so that entries of removed objects cannot pile up.
func (b *backlog) retry() {
	if len(b.ready) < scanStep+b.added {
		n := min(len(b.waiting), retryStep+2*b.added)
		b.ready, b.waiting = append(b.ready, b.waiting[:n]...), b.waiting[n:]
	}
	b.added = 0
}

// wake makes all waiting objects ready.
func (b *backlog) wake() { b.ready, b.waiting = append(b.ready, b.waiting...), nil }
