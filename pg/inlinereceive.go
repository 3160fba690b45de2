package pg

import "time"

// receiveFor is how long a caller reads frames before it looks at its context again.
const receiveFor = 20 * time.Millisecond

// receives says that the caller who waits for w may read the frames of other hosts itself: no step takes long, or runs code of
// the program.
func (g *Group) canReceiveInline(w *Work) bool {
	if !w.op.Brief() || w.pair != nil || g.w.mesh == nil {
		return false
	}
	for _, x := range g.queue.first(g.opts.Depth) {
		if x.pair != nil || !x.op.Brief() {
			return false
		}
	}
	return true
}

// receive does so, and drives, until nothing has moved for as long as a caller would yield.
func (g *Group) receiveInline(w *Work) {
	m := g.w.mesh
	m.Attend(true) // before anything is sent: the answer would wake the loop
	defer func() {
		if w.done.Load() {
			m.Linger()
		} else {
			m.Attend(false)
		}
	}()
	begin := m.Now()
	for last := begin; !g.lock.hasWaiters(); {
		moved := g.advance()
		if w.done.Load() || w.op.Bulk() || moved && !g.canReceiveInline(w) {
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
			g.yield()
		}
	}
}
