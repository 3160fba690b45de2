package catalog

import "slices"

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
	lanes   []*lane
}

// lane holds the objects that wait for one busy target. The objects of a prompt come in a row and have the
// same target, so without lanes only one target would work at a time.
type lane struct {
	target  *segment
	load    *load // kept, because a target that leaves gets another
	objects []queued
}

// queued is an object in a lane, with the bytes that it adds to load.queued.
type queued struct {
	handle
	bytes uint64
}

func (b *backlog) push(id ref, o *object) {
	if o.flags&b.member == 0 {
		o.flags, b.ready, b.added = o.flags|b.member, append(b.ready, handle{id, o.version}), b.added+1
	}
}

// pump calls try on a bounded number of objects: those whose lane can move, and then the ready ones. It
// stops at one that is blocked by something other than a busy target.
func (b *backlog) pump(x *copier, try func(ref) outcome) {
	budget := scanStep
	for _, l := range b.lanes {
		for ; budget > 0 && l.movable(x) && b.attempt(x, l.objects[0].handle, try); budget-- {
			l.load.queued -= l.objects[0].bytes
			l.objects = l.objects[1:]
		}
	}
	b.lanes = slices.DeleteFunc(b.lanes, func(l *lane) bool { return len(l.objects) == 0 })
	for ; budget > 0 && len(b.ready) > 0 && b.attempt(x, b.ready[0], try); budget-- {
		b.ready = b.ready[1:]
	}
}

func (l *lane) movable(x *copier) bool {
	return len(l.objects) > 0 && (!l.load.full() || x.stalled(l.target))
}

// attempt calls try on an object, and reports whether the caller must remove it from its queue.
func (b *backlog) attempt(x *copier, h handle, try func(ref) outcome) bool {
	o, result := x.c.objects.At(h.id), started
	member := o.version == h.version && o.flags&b.member != 0 // false if the object was freed
	x.blocker = nil
	if member && o.state == complete {
		result = try(h.id)
	}
	switch {
	case result == blocked && x.blocker == nil:
		return false
	case result == blocked:
		l := b.lane(x.blocker)
		l.objects, l.load.queued = append(l.objects, queued{h, o.size}), l.load.queued+o.size
	case result != started:
		b.waiting = append(b.waiting, h)
	case member:
		o.flags &^= b.member
	}
	return true
}

func (b *backlog) lane(target *segment) *lane {
	i := slices.IndexFunc(b.lanes, func(l *lane) bool { return l.target == target })
	if i < 0 {
		i, b.lanes = len(b.lanes), append(b.lanes, &lane{target: target, load: target.loadOf(b.member == toSpread)})
	}
	return b.lanes[i]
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
