package pg

import "time"

// receiveFor is how long a caller reads frames before it looks at its context again.
const receiveFor = 20 * time.Millisecond

// canReceiveInline reports whether the caller that waits for w may read the frames from other hosts in place of the event loop. It may
// if no step can take long or run the program's code.
func (d *driver) canReceiveInline(w *Work) bool {
	if !w.op.Brief() || w.pair != nil || d.proc.mesh == nil {
		return false
	}
	for _, x := range d.pipe.queue.first(d.opts.Depth) {
		if x.pair != nil || !x.op.Brief() {
			return false
		}
	}
	return true
}

// receiveInline reads frames and drives the group, until w ends, another caller needs the progress lock, or nothing has moved for
// yieldFor.
func (d *driver) receiveInline(w *Work) {
	m := d.proc.mesh
	m.Attend(true) // attend before anything is sent, or the answer would wake the event loop
	defer func() {
		if w.done.Load() {
			m.Linger()
		} else {
			m.Attend(false)
		}
	}()
	begin := m.Now()
	for last := begin; !d.lock.hasWaiters(); {
		moved := d.pipe.advance()
		if w.done.Load() || w.op.Bulk() || moved && !d.canReceiveInline(w) {
			return
		}
		now := m.Now()
		switch {
		case now-begin > receiveFor:
			return
		case m.Poll() || moved:
			last = now
		case now-last > yieldFor:
			return
		default:
			d.spreader.yield(d.groupCore)
		}
	}
}
