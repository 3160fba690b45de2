package pg

import "time"

const (
	// receiveFor is how long a caller reads frames before it looks at its context again.
	receiveFor = 20 * time.Millisecond
	// receiveSpinFor is how long a caller that has a core to itself polls without yielding. A frame from a nearby host takes about so long.
	receiveSpinFor = 20 * time.Microsecond
	// largeIdleFor replaces yieldFor while more than largeBytes may be on their way, since the peer needs longer for each of its steps then.
	largeIdleFor = time.Millisecond
	largeBytes   = 64 << 10
)

// canReceiveInline reports whether the caller that waits for w should read the frames from other hosts in place of the event loop.
func (d *driver) canReceiveInline(w *Work) bool {
	return w.waitsFor().Brief() && d.proc.mesh != nil
}

// receiveInline reads frames and calls step, until done returns true, another caller needs the progress lock, or nothing has moved for
// a while.
func (d *driver) receiveInline(w *Work, step, done func() bool) {
	m := d.proc.mesh
	defer func() {
		switch {
		case !d.attending:
		case !done() || w.bulk():
			m.Attend(false)
		case w.exchange != nil: // the caller comes back for the rest of the step, and the peers' rows can wait in the sockets until then
			m.Pause()
		default:
			m.Linger()
		}
		d.attending = false
	}()
	begin, idleFor := m.Now(), yieldFor
	if w.exchange != nil || isLarge(w.op.Bytes()) {
		idleFor = largeIdleFor
	}
	for last := begin; !d.lock.hasWaiters(); {
		if !d.attending {
			d.attending = true
			m.Attend(true) // attend before anything is sent, or the answer would wake the event loop
		}
		moved := step()
		if done() || w.bulk() {
			return
		}
		now := m.Now()
		switch {
		case now-begin > receiveFor:
			return
		case m.Poll() || moved:
			last = now
		case now-last > idleFor:
			return
		case now-last > receiveSpinFor || !d.proc.canSpin() || d.spreader.taken > 0:
			d.spreader.yield(d.groupCore)
		}
	}
}

func isLarge(in, out int) bool { return max(in, out) > largeBytes }

// pauseReceiving must be called before a step runs a callback that may take long. The event loop then takes the links back if it does.
func (d *driver) pauseReceiving() {
	if d.attending {
		d.attending = false
		d.proc.mesh.Pause()
	}
}
