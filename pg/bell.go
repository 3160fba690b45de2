package pg

import "github.com/serry-project/serry/internal/base/wire"

// The bell lets idle ranks sleep between their meetings: a rank that gets a request wakes them all. It only saves time.
// A ring may be lost or late, so the sleepers also meet now and then.

// Bell returns a channel that holds a value after any member has rung, or the members have changed.
func (p epPort) Bell() <-chan struct{} { return p.g.proc.bell }

// Ring rings the bell of all members, this one too.
func (p epPort) Ring() {
	w := p.g.w
	w.proc.ring()
	w.proc.agent.Do(func() { w.notifyAll(wire.KindBell) })
}

func (p *process) ring() {
	select {
	case p.bell <- struct{}{}:
	default:
	}
}
